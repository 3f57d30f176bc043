"""A run has one ending, an automatic retry starts from the message, and started work that expires has failed."""

from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta

import celery
import pytest
from celery import chord
from celery.app.task import Context
from celery.exceptions import Ignore, WorkerLostError

import celeriac
from celeriac import Policy, Retry
from celeriac.plan import Security
from celeriac.security.encryption import new_key
from celeriac.security.hiding import HIDDEN
from support.inline_worker import InlineWorker
from support.messages import take_all

AT_ONCE = Policy(retry=Retry(limit=2, backoff=timedelta()))
BASES = pytest.mark.parametrize("base", [{}, {"base": celery.Task}], ids=["own class", "Celery's class"])


def fail(task):
    raise ValueError


@BASES
@pytest.mark.parametrize("first", ["retry", "replace"])
@pytest.mark.parametrize("then", ["return", "raise", "retry", "replace"])
def test_nothing_follows_a_retry_or_a_replacement_that_the_task_has_caught(make_shop, base, first, then):
    shop = make_shop(tasks={"deliver": AT_ONCE})
    endings = {
        "return": lambda task: None,
        "raise": fail,
        "retry": lambda task: task.retry((True,), countdown=0),
        "replace": lambda task: task.replace(task.si(True)),
    }

    def deliver(self, is_ready):
        shop.ran.append(is_ready)
        if not is_ready:
            with suppress(celery.exceptions.Retry, Ignore):
                endings[first](self)
            endings[then](self)

    (shop.task(deliver, bind=True, **base).si(False) | shop.a.si("next")).delay()
    assert shop.work() == [False, True, "next"]
    assert shop.take_dead_letters() == {}


@BASES
@pytest.mark.parametrize("way", ["apply_async", "apply"])
@pytest.mark.parametrize("kind", ["policy", tuple, list])
def test_an_automatic_retry_gets_the_arguments_that_were_sent(make_shop, base, way, kind):
    shop = make_shop(tasks={"clean": AT_ONCE if kind == "policy" else None})

    def clean(names, options):
        shop.ran.append((names.pop(), options.pop("dry_run", False)))
        if len(shop.ran) < 3:
            raise ConnectionError

    retries = {} if kind == "policy" else {"autoretry_for": kind([ConnectionError]), "default_retry_delay": 0}
    task = shop.task(clean, **base, **retries)
    shop.work()
    getattr(task, way)((["ann", "bob"], {"dry_run": True}))
    assert shop.work() == [("bob", True)] * 3


@pytest.mark.parametrize("way", ["dont_autoretry_for", "max_retries"])
def test_a_policy_does_not_retry_an_error_that_the_task_rules_out(make_shop, way):
    shop = make_shop(tasks={"*": AT_ONCE})

    def charge(self):
        shop.ran.append("charged")
        if way == "max_retries":
            self.retry(exc=OSError(), max_retries=0)
        raise ValueError

    shop.task(charge, bind=True, dont_autoretry_for=(ValueError,)).delay()
    assert shop.work() == ["charged"]


def test_the_retry_of_a_maps_item_gets_the_item_that_was_sent(make_shop):
    shop = make_shop(tasks={"clean": AT_ONCE})

    def clean(names):
        shop.ran.append(names.pop())
        if len(shop.ran) < 3:
            raise ConnectionError

    shop.app.set_current()
    shop.task(clean).map([["ann", "bob"]]).delay()
    assert shop.work() == ["bob"] * 3


@pytest.mark.parametrize("policy", [None, AT_ONCE], ids=["plain", "retried"])
def test_a_failed_item_of_a_map_gets_one_call_of_on_failure(make_shop, policy):
    shop = make_shop(tasks={"charge": policy})
    failures = []

    def on_failure(self, error, task_id, args, kwargs, info):
        failures.append((type(error), list(args), "ValueError" in info.traceback))

    def charge(order):
        return int(order)

    shop.app.set_current()
    shop.task(charge, on_failure=on_failure).map(["1", "x", "3"]).delay()
    shop.work()
    assert failures == [(ValueError, ["x"], True)]


@pytest.mark.parametrize("form", ["step", "body", "callback", "errback", "replacement"])
def test_a_later_part_of_a_started_workflow_fails_if_it_expires(make_shop, form):
    shop = make_shop()
    shop.app.set_current()
    late = shop.b.si("late").set(expires=-1).on_error(shop.b.si("refund"))

    def delegate(self):
        return self.replace(late)

    workflows = {
        "step": lambda: shop.a.si("first") | late,
        "body": lambda: chord([shop.a.si("first")], late),
        "callback": lambda: shop.a.si("first").set(link=late),
        "errback": lambda: shop.a.si("first", "k", True).on_error(late),
        "replacement": lambda: shop.task(delegate, bind=True).si(),
    }
    workflows[form]().delay()
    assert "late" not in shop.work()
    assert shop.ran[-1] == "refund"
    assert list(shop.take_dead_letters().values()) == ["failed"] * (2 if form == "errback" else 1)


def test_a_call_that_a_task_sends_by_itself_still_expires(make_shop):
    shop = make_shop()

    def notify():
        shop.b.apply_async(("late",), expires=-1)

    shop.task(notify).delay()
    assert (shop.work(), shop.take_dead_letters()) == ([], {})


@pytest.mark.parametrize("has_step", [False, True])
@pytest.mark.parametrize("way", ["policy", "autoretry", "retry"])
def test_a_retry_fails_after_the_expiry_time_of_its_call(make_shop, time_machine, way, has_step):
    shop = make_shop(tasks={"ship": AT_ONCE} if way == "policy" else {})

    def ship(self):
        shop.ran.append("ship")
        if has_step:
            celeriac.step("pack", int)
        time_machine.move_to(datetime.now(UTC) + timedelta(minutes=2))
        raise self.retry(countdown=0) if way == "retry" else ConnectionError

    options = {"autoretry_for": (ConnectionError,), "default_retry_delay": 0} if way == "autoretry" else {}
    result = shop.task(ship, bind=True, **options).apply_async(expires=60, link_error=shop.b.si("refund"))
    assert shop.work() == ["ship", "refund"]
    assert (result.result.code, shop.take_dead_letters()) == ("TASK-923", {result.id: "failed"})


def test_a_retry_that_expires_at_a_time_of_its_own_is_a_failure(make_shop):
    shop = make_shop()

    def ship(self):
        self.retry(countdown=0, expires=-1)

    result = shop.task(ship, bind=True).apply_async(link_error=shop.b.si("refund"))
    assert shop.work() == ["refund"]
    assert (result.state, shop.take_dead_letters()) == ("FAILURE", {result.id: "failed"})


@pytest.mark.parametrize("form", ["step", "body", "callback", "errback", "replacement"])
def test_the_retry_of_a_later_part_keeps_its_own_expiry_time(make_shop, form):
    shop = make_shop()
    shop.app.set_current()

    def ship(self):
        shop.ran.append(f"retries: {self.request.retries}")
        self.retry(countdown=0, expires=-1)

    part = shop.task(ship, bind=True).si()

    def delegate(self):
        return self.replace(part)

    workflows = {
        "step": lambda: shop.a.si("first") | part,
        "body": lambda: chord([shop.a.si("first")], part),
        "callback": lambda: shop.a.si("first").set(link=part),
        "errback": lambda: shop.a.si("first", "k", True).on_error(part),
        "replacement": lambda: shop.task(delegate, bind=True).si(),
    }
    workflows[form]().delay()
    assert shop.work()[-1] == "retries: 0"


@pytest.mark.parametrize(("deliveries", "state"), [(0, "REVOKED"), (1, "FAILURE")], ids=["new", "crashed"])
def test_a_call_that_has_crashed_fails_if_it_expires(make_shop, deliveries, state):
    shop = make_shop()
    shop.work()
    result = shop.a.apply_async(("late",), expires=-1)
    with closing(InlineWorker(shop.app)) as worker:
        message = worker._fetch_message(shop.app.conf.task_default_queue)
        message.delivery_info["deliveries"] = deliveries
        worker._execute_message(message)
    assert (shop.ran, result.state) == ([], state)


def test_the_failed_errback_of_a_killed_task_is_encrypted_like_that_task(make_shop):
    shop = make_shop(Policy(encrypt=True), security=Security(keys=new_key()))

    def report(request, error, traceback):
        raise OSError(request.args)

    errbacks = [shop.task(report).s()]
    request = Context(
        id="killed", task="a", args=["secret"], argsrepr=HIDDEN, errbacks=errbacks, delivery_info={}
    )
    shop.app.backend.mark_as_failure("killed", WorkerLostError(), request=request)
    [message] = take_all(shop.app)
    assert message.headers["argsrepr"] == HIDDEN
