"""How often flow control asks its store while there is no work, and how soon it reacts, on virtual time."""

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.worker import state
from celery.worker.control import Panel
from sqlalchemy import event

import celeriac
from celeriac import Policy
from celeriac.flow.blocked.sweep_step import SweepStep
from celeriac.flow.interventions import pauses
from celeriac.flow.interventions.overrides import PauseAndOverrideStore
from celeriac.flow.permits.worker_limits import is_any_worker_sweeping_store
from celeriac.message import TaskMessage
from celeriac.plan import Batch

pytestmark = pytest.mark.typical


def start_sweeping(shop):
    state.active_requests.clear()  # An earlier test may have left one, and the worker would not be idle.
    shop.app.finalize()
    worker = SimpleNamespace(app=shop.app)
    SweepStep(worker).start(worker)


def test_idle_sweeper_rarely_asks_and_stays_announced(virtual_time, make_shop):
    shop, requests = make_shop(Policy(concurrency=1)), []
    start_sweeping(shop)
    virtual_time.advance(2)
    event.listen(shop.flow.store._engine, "checkout", lambda *_: requests.append(1))
    for _ in range(120):
        virtual_time.advance(1)
        assert is_any_worker_sweeping_store(shop.flow.context)
    assert 24 <= len(requests) <= 40


@pytest.mark.full(except_for=["batch-0.2-10.2", "batch-7-14.9", "timeout-6-10.2"])
@pytest.mark.parametrize("sent_at_s", [10.2, 14.9])
@pytest.mark.parametrize(("kind", "due_s"), [("timeout", 6), ("batch", 0.2), ("batch", 2), ("batch", 7)])
def test_idle_sweeper_releases_tasks_on_time(virtual_time, make_shop, kind, due_s, sent_at_s):
    batch = Batch(size=10, wait=timedelta(seconds=due_s))
    shop = make_shop(Policy(batch=batch) if kind == "batch" else None, Policy(concurrency=1))
    start_sweeping(shop)
    virtual_time.advance(sent_at_s)
    if kind == "batch":
        shop.a.delay(1)
    else:
        celeriac.wait_for("never", then=shop.a.s(1), timeout=f"{due_s}s")
    virtual_time.advance(due_s - 0.1)
    assert shop.blocked()
    virtual_time.advance(0.15 + min(due_s, 1))
    assert not shop.blocked()


@pytest.mark.parametrize(
    ("situation", "within_s"), [("announced", 0), ("busy", 1), ("no remote control", 1), ("lost", 10)]
)
def test_worker_learns_of_a_pause(virtual_time, make_shop, situation, within_s):
    shop = make_shop()
    step = pauses.PauseStep(SimpleNamespace(app=shop.app))
    step._watcher.notified_until = 0.0 if situation == "no remote control" else float("inf")
    virtual_time.advance(2.5)
    PauseAndOverrideStore(shop.plan.name, shop.flow.store).pause("queue:default")
    if situation == "announced":
        panel = Mock(**{"consumer.blueprint.steps": {step.name: step}})
        pauses.announce_changed_pauses(Mock(broadcast=lambda name, values: Panel.data[name](panel, **values)))
    elif situation == "busy":
        state.total_count["a"] += 1
    virtual_time.advance(within_s)
    assert list(step._watcher.paused_queues()) == ["default"]


@pytest.mark.parametrize("has_result", [True, False])
@pytest.mark.parametrize("is_tracking", [True, False])
def test_outcomes_loop_sleeps_until_the_next_task_ends(virtual_time, make_shop, has_result, is_tracking):
    flow = make_shop().flow
    asked = flow.overrides.plan_uses_task_dependencies = Mock(return_value=is_tracking)
    for task_id in ("first", "second"):
        flow.outcomes.add_finished_task(task_id, "SUCCESS", has_result=has_result)
        virtual_time.settle()
        assert asked.called
        virtual_time.advance(35)
        asked.reset_mock()
        virtual_time.advance(3600)
        assert not asked.called


def test_first_dependent_waits_for_a_result_that_is_still_being_written(virtual_time, make_shop):
    shop = make_shop()
    start_sweeping(shop)
    shop.flow.release_dependents_of_succeeded_task(
        TaskMessage(headers={"id": "first", "ignore_result": False})
    )
    shop.a.apply_async((1,), after=["first"])
    virtual_time.advance(10)
    assert shop.blocked()
    shop.app.backend.mark_as_done("first", 1)
    virtual_time.advance(30)
    assert not shop.blocked()
