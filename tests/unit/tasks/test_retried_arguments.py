"""An automatic retry gets the arguments of its message. A task's own `retry()` is as in Celery."""

from datetime import timedelta

import celery
import pytest
from kombu.utils import json

import celeriac
from celeriac import Batch, Policy, Retry

BASES = pytest.mark.parametrize("base", [{}, {"base": celery.Task}], ids=["own class", "Celery's class"])
WAYS = pytest.mark.parametrize("way", ["apply_async", "apply"])


@BASES
@WAYS
def test_a_tasks_own_retry_gets_the_arguments_as_the_task_has_left_them(make_shop, base, way):
    shop = make_shop()

    def mail(self, names):
        shop.ran.append(names.pop())
        if names:
            self.retry(countdown=0)

    task = shop.task(mail, bind=True, **base)
    shop.work()
    getattr(task, way)((["ann", "bob"],))
    assert shop.work() == ["bob", "ann"]


def test_a_resumable_tasks_own_retry_gets_the_arguments_that_were_sent(make_shop):
    shop = make_shop()

    def mail(self, names):
        celeriac.step("mail", shop.ran.append, names.pop())
        if not self.request.retries:
            self.retry(countdown=0)

    shop.task(mail, bind=True).delay(["ann", "bob"])
    assert shop.work() == ["bob"]


@pytest.mark.parametrize("is_planned", [False, True], ids=["autoretry_for", "policy"])
@pytest.mark.parametrize("assignment", ["nothing", "position", "args", "name", "update", "kwargs"])
def test_an_automatic_retry_keeps_only_what_the_task_has_assigned(make_shop, is_planned, assignment):
    shop = make_shop(tasks={"mail": Policy(retry=Retry(limit=1, backoff=timedelta()))} if is_planned else {})

    def mail(self, to, copy):
        shop.ran.append((to.pop(), copy.pop()))
        match assignment:
            case "position":
                self.request.args[0] = to
            case "args":
                self.request.args = (to,)
            case "name":
                self.request.kwargs["copy"] = copy
            case "update":
                self.request.kwargs.update(copy=copy)
            case "kwargs":
                self.request.kwargs = {"copy": copy}
        if not self.request.retries:
            raise ConnectionError

    options = {} if is_planned else {"autoretry_for": (ConnectionError,), "default_retry_delay": 0}
    shop.task(mail, bind=True, **options).delay([1, 2], copy=[1, 2])
    retried = {"nothing": (2, 2), "position": (1, 2), "args": (1, 2)}.get(assignment, (2, 1))
    assert shop.work() == [(2, 2), retried]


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
            raise ConnectionError

    task = shop.task(ship, bind=True, autoretry_for=(ConnectionError,), default_retry_delay=0)
    task.delay({"__type__": "order", "__value__": 7})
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
