"""`celeriac why` for a workflow whose only pending task is blocked, and therefore not in the broker."""

import pytest
from celery import chord, group

from celeriac import Policy
from celeriac.control.explaining.why import explain
from celeriac.control.policies.pausing import pause
from celeriac.runtime import System


@pytest.mark.parametrize("form", ["chain", "chord", "group"])
def test_why_finds_the_blocked_task_that_a_workflow_is_waiting_for(make_shop, form):
    shop = make_shop(Policy(concurrency=1))
    shop.app.set_current()
    pause(System.loaded(shop.plan, shop.app), ["task:a"])
    first, second = shop.a.si(1), shop.b.si(2)
    result = {"chain": first | second, "chord": chord([first], second), "group": group([first])}[form].delay()
    shop.work(until=shop.blocked)

    answer = explain(shop.plan, shop.app, result.id)

    assert answer.verdict != "unknown"
    assert shop.blocked()[0] in f"{answer.sentence} {answer.command}"
