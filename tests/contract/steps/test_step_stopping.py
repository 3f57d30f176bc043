"""A task stops at a checkpoint when it is drained, paused, cancelled or too old."""

from contextlib import suppress

import pytest
from celery import chord

import celeriac
from celeriac import Policy, Unique
from celeriac.app.pending_stores import PendingTasks
from celeriac.control import cancelling
from celeriac.control.listing.approvals import find_event_waits
from celeriac.flow.interventions.overrides import PauseAndOverrideStore
from celeriac.pending import TaskRemovalResult
from celeriac.runtime import System
from celeriac.steps.runs.task_run import CURRENT_RUN
from celeriac.tasks import deferring

from .helpers import on_one_store

pytestmark = [
    pytest.mark.typical,
    pytest.mark.full(on=["cluster", "postgres"]),
    pytest.mark.sampled(one_in=3),
]


@on_one_store
def test_a_drain_suspends_even_a_task_that_catches_everything(shop, stop_worker):
    @shop.task
    def load(rows):
        with suppress(BaseException):
            celeriac.step("first", lambda: (shop.note(rows.pop()), stop_worker()))
        with suppress(BaseException):
            celeriac.step("second", shop.note, "second")
        return rows

    result = load.apply_async(([1],), expires=3600)
    shop.deliver()
    assert (shop.ran, result.state, shop.progress(result).cause) == ([1], "STARTED", "shutdown")
    stop_worker(False)
    assert shop.deliver().headers["expires"] is None
    assert (shop.ran, result.get(timeout=60)) == ([1, "second"], [1])


@on_one_store
def test_a_pause_parks_a_running_task_until_it_is_resumed(shop):
    pauses = PauseAndOverrideStore("shop", shop.flow.store)

    @shop.task
    def load():
        celeriac.step("first", lambda: [pauses.pause("task:load"), shop.flow.overrides.refresh()])
        celeriac.step("second", shop.note, "second")

    result = load.delay()
    assert (shop.drain(), shop.ran, shop.flow.is_task_blocked(result.id)) == (1, [], True)
    pauses.resume("task:load")
    shop.flow.release_paused_tasks("task:load")
    shop.drain()
    assert (shop.ran, result.state) == (["second"], "SUCCESS")


def test_a_revoked_task_stops_at_its_next_checkpoint(shop):
    @shop.task(bind=True)
    def load(self):
        celeriac.step("secret", lambda: "s3cret" * 1000)
        celeriac.step("next", int)
        celeriac.step("revoke", lambda: shop.app.control.revoke(self.request.id))
        shop.note("continued")

    result = load.delay()
    assert (shop.drain(), shop.ran, result.state, shop.progress(result)) == (1, [], "REVOKED", None)
    assert not any(b"s3cret" in document for document in shop.documents())


@on_one_store
def test_cancel_reaches_a_sleeping_task_on_a_broker_that_cannot_remove_it(shop, monkeypatch):
    @shop.task
    def load():
        celeriac.sleep("settle", "1h")
        shop.note("woke")

    result = load.delay()
    shop.drain()
    monkeypatch.setattr(cancelling.stopping, "supports_remote_control", lambda app: False)
    monkeypatch.setattr(PendingTasks, "remove", lambda *_, **__: TaskRemovalResult(()))
    assert cancelling.cancel(shop.plan, shop.app, [result.id]).told == (result.id,)
    shop.wake()
    assert (shop.drain(), shop.ran, result.state) == (1, [], "REVOKED")


@on_one_store
def test_a_suspension_does_not_notify_a_chain_a_chord_or_a_dependent(shop, eventually):
    @shop.task
    def load(value):
        celeriac.sleep("settle", "1h")
        return value

    @shop.task
    def note(value):
        return shop.note(value)

    chord([load.s(1), load.s(2)], note.s()).delay()
    (load.s("chained") | note.s()).delay()
    note.apply_async(("dependent",), after=load.delay(3))
    shop.drain()
    assert shop.ran == []
    shop.wake()
    eventually(lambda: shop.drain() >= 0 and len(shop.ran) == 3)
    assert sorted(map(str, shop.ran)) == ["[1, 2]", "chained", "dependent"]


@on_one_store
@pytest.mark.parametrize(("concurrency", "started"), [(1, [0]), (2, [0, 1, 2])])
def test_a_sleeping_task_keeps_its_claim_and_only_a_sole_permit(shop, concurrency, started, eventually):
    @shop.task(policy=Policy(concurrency=concurrency, unique=Unique()))
    def load(number):
        celeriac.step("start", shop.note, number)
        celeriac.sleep("settle", "1h")

    results = [load.delay(number) for number in range(3)]
    shop.drain()
    assert shop.ran == started
    assert load.delay(0).id == results[0].id
    eventually(lambda: [shop.wake(), shop.drain()] and all(result.successful() for result in results))
    assert shop.ran == [0, 1, 2]


@on_one_store
@pytest.mark.parametrize(
    "wait", [lambda: celeriac.sleep("rest", "30d"), lambda: celeriac.receive("approval"), None]
)
@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_cancelled_task_compensates_from_the_inside_out(shop, interrupting, wait, is_revoked):
    def cancel():
        if is_revoked:
            result.revoke(terminate=True)
            result.revoke()
            return
        assert cancelling.cancel(shop.plan, shop.app, [result.id]).compensating == (result.id,)

    def refund():
        celeriac.step("refund", shop.note, "refund")
        celeriac.step("apologize", shop.note, "apologize")

    @shop.task
    def order():
        with celeriac.on_cancel("undo", refund):
            with celeriac.on_cancel("unused", shop.note, "unused"):
                celeriac.step("charge", shop.note, "charge")
            with celeriac.on_cancel("release", shop.note, "release"):
                wait() if wait else celeriac.step("slow", cancel)
                celeriac.step("ship", shop.note, "ship")

    result = order.delay()
    shop.drain()
    if wait:
        awaited = [task.blocked_by for task in find_event_waits(System.loaded(shop.plan, shop.app))]
        assert awaited == (["approval"] if shop.progress(result).cause == "receive" else [])
        cancel()
        shop.drain()
    assert (shop.ran, result.state) == (["charge", "release", "refund", "apologize"], "REVOKED")
    assert shop.progress(result) is None


@on_one_store
def test_a_cancellation_wakes_a_task_that_is_parked_after_it(shop, monkeypatch):
    def undo():
        celeriac.step("refund", shop.note, "refund")
        celeriac.sleep("confirm", "1h")

    @shop.task
    def order():
        with celeriac.on_cancel("undo", undo):
            celeriac.receive("approval")

    def cancel_first(*args, forward=deferring.forward):
        monkeypatch.setattr(deferring, "forward", forward)
        cancelling.cancel(shop.plan, shop.app, [result.id])
        forward(*args)

    monkeypatch.setattr(deferring, "forward", cancel_first)
    result = order.delay()
    assert (shop.drain(), shop.ran) == (2, ["refund"])
    result.revoke(terminate=True)
    assert (shop.drain(), shop.progress(result).cause) == (0, "sleep")
    cancelling.cancel(shop.plan, shop.app, [result.id], abandon_cleanup=True)
    assert (result.state, shop.progress(result)) == ("REVOKED", None)


@on_one_store
def test_a_task_is_suspended_before_its_time_limit(shop):
    @shop.task(time_limit=100)
    def load():
        def handle(row):
            CURRENT_RUN.get().started_at -= shop.note(row)

        celeriac.for_each("rows", [10, 45, 60, 10], handle)

    result = load.delay()
    shop.deliver()
    assert (shop.ran, shop.progress(result).cause) == ([10, 45], "age")
    assert (shop.drain(), shop.ran, result.state) == (2, [10, 45, 60, 10], "SUCCESS")
