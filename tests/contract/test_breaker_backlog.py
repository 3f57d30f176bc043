"""Calls that an open circuit breaker has refused are parked until it closes, apart from one probe per cool-down."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest
from celery import signals

from applications.inline_shop import Shop
from celeriac import Breaker, Operator, Policy
from celeriac.app.pending_stores import PendingTasks
from celeriac.control.explaining.why import explain
from celeriac.coordination.permits import UNLIMITED
from celeriac.flow.throttling.breaker_index import BreakerIndex, breaker_id
from support.waiting import eventually

pytestmark = pytest.mark.sampled(one_in=3)

HOUR = timedelta(hours=1)
SETTINGS = Breaker(name="api", failures=1, cool_down=HOUR, on=("OSError",))
ID = breaker_id("api", None)


class Outage:
    """A task whose service is down, and whose breaker call 0 has opened."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        self.error: type[Exception] | None = OSError
        self.deliveries: Counter[int] = Counter()

        def call(number: int, key: str = "k") -> None:
            shop.ran.append(number)
            if self.error is not None:
                raise self.error

        self.call = shop.task(call)
        self.breaker = shop.flow.breaker(SETTINGS)

    def count_delivery(self, args: Any, **_: object) -> None:
        self.deliveries[args[0]] += 1

    def cool_down(self) -> None:
        store = self.shop.flow.store
        timer = f"breaker:api:{self.breaker.read_state().timer}"
        store.compare_and_swap(timer, store.load_document(timer).version, b"", timedelta(milliseconds=1))
        eventually(lambda: store.load_document(timer) is None)

    def sweep(self) -> timedelta:
        return self.shop.flow.sweeper._breakers.sweep(ID)


@pytest.fixture
def start(tmp_path, coordination_url) -> Iterator[Callable[..., Outage]]:
    shops = []

    def start_outage(**policy: Any) -> Outage:
        tasks = {"call": Policy(**{"breaker": SETTINGS, **policy})}
        shops.append(Shop(tmp_path, tasks=tasks, coordination=coordination_url))
        outage = Outage(shops[-1])
        signals.task_prerun.connect(outage.count_delivery, dispatch_uid=__name__)
        outage.call.delay(0)
        assert outage.shop.work() == [0]
        return outage

    yield start_outage
    signals.task_prerun.disconnect(dispatch_uid=__name__)
    for shop in shops:
        shop.flow.context.close()
        shop.app.close()


@pytest.mark.parametrize("policy", [{}, {"concurrency": 2}, {"concurrency": 1}], ids=str)
def test_only_the_probes_run_until_the_breaker_closes(start, policy):
    outage = start(**policy)
    for number in range(1, 8):
        outage.call.delay(number)
    assert outage.shop.work() == [0]
    assert outage.sweep() > HOUR * 0.9
    assert len(outage.shop.blocked()) == 7

    for probe in (1, 2):
        outage.cool_down()
        outage.sweep()
        assert outage.shop.work() == list(range(probe + 1))

    outage.error = None
    outage.cool_down()
    outage.sweep()
    assert outage.shop.work() == list(range(8))
    assert max(outage.deliveries.values()) == 2
    assert outage.shop.flow.context.permits.groups_with_parked_tasks() == []


def test_a_new_call_does_not_overtake_under_a_limit_of_one(start):
    outage = start(concurrency=1)
    outage.call.delay(1)
    outage.shop.work()
    outage.error = None
    outage.cool_down()
    outage.call.delay(2)
    outage.sweep()
    assert outage.shop.work() == [0, 1, 2]


def test_expired_and_inconclusive_probes_are_followed_at_once(start, monkeypatch):
    outage = start()
    expiring = outage.call.apply_async((1,), expires=600)
    outage.call.delay(2)
    outage.call.delay(3)
    outage.shop.work()
    outage.error = KeyError
    outage.cool_down()
    with monkeypatch.context() as later:
        later.setattr("celeriac.message.TaskMessage.has_expired", property(lambda it: it.id == expiring.id))
        outage.sweep()
    assert outage.shop.work() == [0, 1, 2, 3]


def test_all_calls_are_released_if_no_probe_starts(start, monkeypatch):
    outage = start()
    for number in range(1, 6):
        outage.call.delay(number)
    outage.shop.work()
    outage.cool_down()
    outage.sweep()
    assert len(outage.shop.blocked()) == 4

    with monkeypatch.context() as later:
        clock = outage.shop.flow.store.clock
        moment = clock.now() + HOUR.total_seconds() + 61
        later.setattr(type(clock), "now", lambda _: moment)
        outage.sweep()
    assert len(outage.shop.blocked()) == 0
    assert outage.shop.work() == [0, 1]
    assert len(outage.shop.blocked()) == 4


def test_a_parked_call_is_explained_cancelled_and_released_by_a_reset(start):
    outage = start()
    shop = outage.shop
    kept, cancelled = outage.call.delay(1), outage.call.delay(2)
    shop.work()
    answer = explain(shop.plan, shop.app, kept.id)
    assert "blocked by a circuit breaker (api)" in answer.sentence
    assert "celeriac breakers --reset api" in str(answer.command)

    outage.error = None
    Operator(shop.app).cancel(cancelled.id)
    Operator(shop.app).reset_breaker("api")
    assert shop.work() == [0, 1]
    assert cancelled.state == "REVOKED"


def test_the_sweeper_releases_the_calls_if_the_closing_process_did_not(start):
    outage = start()
    outage.call.delay(1)
    outage.shop.work()
    outage.error = None
    outage.breaker.reset()
    # The queue is due, so a pool that has scaled to zero gets a worker.
    with closing(PendingTasks.of(outage.shop.app)) as pending:
        eventually(
            lambda: pending.count(["blocked"]).runnable_count(outage.shop.app.conf.task_default_queue) == 1
        )
    outage.shop.work(lambda: outage.shop.ran == [0, 1])


def test_an_open_breaker_without_its_index_entry_keeps_its_calls(start):
    outage = start()
    index = BreakerIndex(outage.shop.flow.store)
    index.remove(index.read())
    outage.call.delay(1)
    outage.shop.work()
    outage.sweep()
    assert len(outage.shop.blocked()) == 1


def test_a_breaker_queue_is_named_like_a_pause_for_earlier_workers(start):
    outage = start()
    outage.call.delay(1)
    outage.shop.work()
    context = outage.shop.flow.context
    assert context.permits.active_limit_names("", UNLIMITED) == [f"{context.names.prefix}paused/breaker:{ID}"]
