"""How long the coordination store keeps what finished tasks leave behind."""

from __future__ import annotations

from contextlib import closing
from datetime import timedelta

import pytest
from celery import group
from redis import Redis

import celeriac
from servers.shop import Shop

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
