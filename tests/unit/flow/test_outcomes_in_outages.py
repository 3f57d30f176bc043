"""A task without a result keeps its message until its dependents can learn how it has ended."""

from unittest.mock import patch

import pytest
from celery.exceptions import Ignore

from applications.inline_shop import MakeShop
from celeriac.errors import CoordinationUnavailable
from celeriac.worker import finishing
from celeriac.worker.request import Request
from faults.failing import failing

OUTAGE = CoordinationUnavailable("COORD-003", "the store is down")


@pytest.mark.parametrize(("error", "state"), [(None, "SUCCESS"), (Ignore, "FAILURE")])
def test_message_is_held_until_its_outcome_is_recorded(
    make_shop: MakeShop, error: type[Exception] | None, state: str
) -> None:
    def load() -> None:
        if error:
            raise error

    shop = make_shop()
    first = shop.task(load, ignore_result=True).delay()
    dependent = shop.b.apply_async(after=[first.id])
    shop.flow.overrides.refresh()
    with (
        failing(shop.flow.dispatcher.waker, "end_unstored_tasks", OUTAGE),
        patch.object(shop.flow.outcomes, "add_finished_task"),
        patch.object(finishing, "_unreported_children") as held,
        patch.object(Request, "settle_message") as settle,
    ):
        shop.work()
    settle.assert_not_called()
    with patch.object(Request, "settle_message") as settle:
        held.add.call_args.args[0]()
    settle.assert_called_once_with(requeue=False)
    shop.work(dependent.ready)
    assert dependent.state == state
