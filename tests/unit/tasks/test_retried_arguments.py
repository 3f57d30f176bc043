"""A task's own `retry()` sends the arguments of its message, whatever its function has done to them."""

from datetime import timedelta

import celery
import pytest
from kombu.utils import json

from celeriac import Batch, Policy, Retry

BASES = pytest.mark.parametrize("base", [{}, {"base": celery.Task}], ids=["own class", "Celery's class"])
WAYS = pytest.mark.parametrize("way", ["apply_async", "apply"])


@BASES
@WAYS
@pytest.mark.parametrize("passes_kwargs", [False, True], ids=["bare", "kwargs"])
def test_a_retry_gets_the_arguments_that_were_sent(make_shop, base, way, passes_kwargs):
    shop = make_shop()

    def clean(self, names, options):
        shop.ran.append((names.pop(), options.get("dry_run")))
        options.clear()
        if len(shop.ran) < 3:
            self.retry(countdown=0, kwargs={"options": {"dry_run": True}} if passes_kwargs else None)

    task = shop.task(clean, bind=True, **base)
    shop.work()
    getattr(task, way)((["ann", "bob"],), {"options": {"dry_run": True}})
    assert shop.work() == [("bob", True)] * 3


@WAYS
def test_a_retry_gets_the_arguments_that_the_task_passes_or_assigns(make_shop, way):
    shop = make_shop()

    def clean(self, names, first, attempt):
        shop.ran.append((names.pop(), attempt))
        if names:
            self.request.kwargs["attempt"] = attempt + 1
            self.retry((names,), countdown=0)

    getattr(shop.task(clean, bind=True), way)((["ann", "bob"],), {"first": 1, "attempt": 0})
    assert shop.work() == [("bob", 0), ("ann", 1)]


@WAYS
def test_a_retry_gets_an_argument_that_the_task_has_assigned_to_another_parameter(make_shop, way):
    shop = make_shop()

    def fetch(self, hosts, fallback):
        shop.ran.append(hosts[0])
        if not self.request.retries:
            self.request.kwargs["hosts"] = fallback
            self.retry(countdown=0)

    getattr(shop.task(fetch, bind=True), way)((), {"hosts": ["main"], "fallback": ["spare"]})
    assert shop.work() == ["main", "spare"]


def test_a_call_is_retried_while_the_applications_decoder_fails(make_shop, monkeypatch):
    shop = make_shop()
    outage = []

    def load_order(number):
        if outage:
            outage.clear()
            raise ConnectionError
        return number

    monkeypatch.setitem(json._decoders, "order", load_order)

    def ship(self, order):
        shop.ran.append(order)
        if not self.request.retries:
            outage.append("database")
            self.retry(countdown=0)

    shop.task(ship, bind=True).delay({"__type__": "order", "__value__": 7})
    assert shop.work() == [7, 7]
    assert not outage


def test_a_maps_item_is_retried_as_it_was_sent(make_shop):
    shop = make_shop(tasks={"clean": Policy(retry=Retry(limit=2))})

    def clean(self, names):
        shop.ran.append(names.pop())
        if len(shop.ran) < 3:
            self.retry(countdown=0)

    shop.app.set_current()
    shop.task(clean, bind=True).map([["ann", "bob"]]).delay()
    assert shop.work() == ["bob"] * 3


@pytest.mark.parametrize("is_automatic", [False, True], ids=["own", "automatic"])
def test_a_batch_of_one_is_retried_as_a_list_of_the_call_that_was_sent(make_shop, is_automatic):
    policy = Policy(batch=Batch(size=5, wait=timedelta(hours=1)), retry=Retry(limit=2, backoff=timedelta()))
    shop = make_shop(tasks={"save": policy})

    def save(self, rows):
        shop.ran.append(rows.pop().pop("name"))
        if len(shop.ran) < 3:
            raise ConnectionError if is_automatic else self.retry(countdown=0)

    shop.task(save, bind=True).apply_async(({"name": "ann"},), link=shop.a.si("next"))
    assert shop.work() == ["ann", "ann", "ann", "next"]
