"""How long the coordination store and the broker keep what finished tasks leave behind."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from threading import Event

import pytest
from celery import group
from redis import Redis

import celeriac
from applications.shop import Shop
from celeriac import Policy
from celeriac.coordination.permits import UNLIMITED
from celeriac.errors import CoordinationUnavailable
from celeriac.steps.children import calls
from faults.failing import failing

HOUR_S, DAY_S = 3600, 86_400
pytestmark = pytest.mark.parametrize("coordination_url", ["redis"], indirect=True)


@pytest.fixture
def shop(tmp_path, coordination_url):
    keep = {"keep_outcomes": timedelta(days=3), "keep_events": timedelta(hours=5)}
    with closing(Shop(tmp_path, coordination_url, **keep)) as shop:
        yield shop


def lifetimes_s(shop: Shop, pattern: str) -> list[int]:
    with Redis.from_url(shop.plan.coordination) as client:
        return sorted(client.ttl(key) for key in client.scan_iter(f"*{pattern}*"))


def test_outcome_of_a_child_outlasts_its_call_only_if_another_task_depends_on_it(shop):
    @shop.task
    def report():
        shop.note("report")

    late = report.apply_async(countdown=3600)

    @shop.task(bind=True, ignore_result=True)
    def child(self, has_dependent):
        if has_dependent:
            shop.note(self.request.id)
            report.apply_async(after=[late.id, self.request.id])

    shop.task(lambda: celeriac.call("children", group(child.s(number == 0) for number in range(3)))).delay()
    shop.drain()
    assert sum(seconds <= HOUR_S for seconds in lifetimes_s(shop, "outcome:")) == 2
    assert lifetimes_s(shop, f"outcome:{shop.ran[0]}") == [pytest.approx(3 * DAY_S, abs=600)]


def test_dependent_that_is_sent_after_the_call_renews_the_outcome_of_its_child(shop):
    child = shop.task(lambda self: shop.note(self.request.id), bind=True, ignore_result=True)

    @shop.task
    def parent():
        return celeriac.call("child", child.s())

    parent.delay()
    shop.drain()
    assert lifetimes_s(shop, f"outcome:{shop.ran[0]}")[0] <= HOUR_S
    child.apply_async(after=["not sent yet", shop.ran[0]])
    assert lifetimes_s(shop, f"outcome:{shop.ran[0]}")[0] > 2 * DAY_S


def test_value_of_an_event_and_its_receipt_last_for_keep_events(shop):
    shop.task(lambda: shop.note(celeriac.receive("approval", key=7))).delay()
    shop.drain()
    assert lifetimes_s(shop, "mailboxes/")[0] > 29 * DAY_S  # A waiting task must still be found.
    shop.tell("yes")
    assert shop.ran == ["yes"]
    kept = lifetimes_s(shop, "mailboxes/") + lifetimes_s(shop, "receipts/")
    assert kept == [pytest.approx(5 * HOUR_S, abs=600)] * 2


# Idempotency keys.


@pytest.fixture
def redis_shop(tmp_path, coordination_url):
    """A shop whose broker is in the database of its coordination store."""
    with closing(Shop(tmp_path, coordination_url, broker=coordination_url)) as shop:
        yield shop


def noting_task(shop: Shop, concurrency: int | None = 1):
    @shop.task(policy=Policy(concurrency=concurrency))
    def note(value):
        return shop.note(value)

    return note


def let_hours_pass(shop: Shop) -> None:
    with Redis.from_url(shop.plan.broker) as client:
        for key in client.scan_iter("*:once:*"):
            if client.ttl(key) <= HOUR_S:
                client.delete(key)


def hand_off_parked_tasks(shop: Shop) -> list:
    context = shop.flow.context
    limits = {stored.limit for stored in context.permits.iter_parked_messages(context.names.prefix)}
    return [item for limit in limits for item in context.permits.release_next_parked_tasks(limit, UNLIMITED)]


@pytest.mark.parametrize("concurrency", [None, 1], ids=["plain", "limited"])
def test_frozen_run_sends_no_duplicate_after_a_resend_has_raised(redis_shop, monkeypatch, concurrency):
    shop, send_many, is_frozen, resumes = redis_shop, calls.send_many, Event(), Event()
    child = noting_task(shop, concurrency)

    def freeze_then_fail_then_send(*args, **kwargs):
        if not is_frozen.is_set():
            is_frozen.set()
            assert resumes.wait(60)
        else:
            shop.fail_once("resend")
        return send_many(*args, **kwargs)

    @shop.task(autoretry_for=(OSError,), default_retry_delay=0)
    def parent():
        return celeriac.call("children", group(child.s(1), child.s(2)))

    monkeypatch.setattr(calls, "send_many", freeze_then_fail_then_send)
    result, first = parent.delay(), shop.fetch()
    shop.send_copy(first)
    with ThreadPoolExecutor(1, initializer=shop.app.set_current) as thread:
        try:
            frozen = thread.submit(shop.deliver, first)
            assert is_frozen.wait(60)
            shop.drain()
            assert (result.result, shop.ran) == ([1, 2], ["resend", "resend", 1, 2])
            let_hours_pass(shop)
        finally:
            resumes.set()
        frozen.result()
    shop.drain()
    assert shop.ran == ["resend", "resend", 1, 2]


def test_blocked_child_is_not_duplicated_by_a_hand_off_that_resumes_hours_later(redis_shop):
    shop = redis_shop
    child = noting_task(shop)

    @shop.task
    def parent():
        celeriac.call("children", group(child.s(1), child.s(2)), wait=False)

    parent.delay()
    shop.deliver()
    handoffs = hand_off_parked_tasks(shop)
    for _ in ("successor", "frozen process"):
        assert shop.flow.dispatcher.publish_released_tasks(handoffs) == handoffs != []
        shop.drain()
        assert sorted(shop.ran) == [1, 2]
        let_hours_pass(shop)


def test_child_that_was_published_because_its_parking_was_in_doubt_keeps_its_key(
    tmp_path, coordination_url, redis_server
):
    redis_server.flush()
    outage = CoordinationUnavailable("COORD-001", "the reply was lost", fix="try again")
    with closing(Shop(tmp_path, coordination_url, broker=redis_server.database(9))) as shop:
        child = noting_task(shop)

        @shop.task
        def parent():
            celeriac.call("children", group(child.s(1), child.s(2)), wait=False)

        parent.delay()
        with failing(shop.flow.dispatcher, "store_blocked_messages", outage, loses_reply=True):
            shop.deliver()
        let_hours_pass(shop)
        shop.drain()
        assert sorted(shop.ran) == [1, 2]
