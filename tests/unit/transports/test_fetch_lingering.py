"""A consumer that runs tasks itself delays fetches when that yields larger batches."""

from types import SimpleNamespace
from typing import Any

import pytest

from celeriac.system.clock import SYSTEM
from celeriac.transports import delivery


class Time:
    """A clock that only sleeps and work move on."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.slept = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, span_s: float) -> None:
        assert span_s > 0
        self.now += span_s
        self.slept += span_s


class Arrivals(delivery.MessageDeliverer[int]):
    """Messages that come one by one, every so many seconds; each takes 0.1 ms to run."""

    def __init__(self, time: Time, every_s: float, *, has_unacked_messages: bool = False) -> None:
        qos = SimpleNamespace(
            can_consume=lambda: True,
            can_consume_max_estimate=lambda: 100,
            write_acks=lambda: None,
            has_unacked_messages=has_unacked_messages,
        )
        lease = SimpleNamespace(start_frequent_upkeep=bool)
        super().__init__(
            SimpleNamespace(
                qos=qos,
                has_only_no_ack_queues=bool,
                wake=bool,
                demand=None,
                lease=lease,
            ),
            SYSTEM,
        )
        self._time, self._every_s, self._next = time, every_s, time.now
        self.fetches = self.ran = 0

    def _fetch_batch(self, wall: float) -> list[int]:
        self.fetches += 1
        found = []
        while self._next <= self._time.now:
            found.append(1)
            self._next += self._every_s
        return found

    def _pass_message_to_consumer(self, item: int) -> None:
        self._time.now += 0.0001
        self.ran += 1

    def until_they_come(self) -> None:
        """Wait as a loop does that the server wakes."""
        self._time.now = max(self._time.now, self._next)
        self.request_fetch()

    def payload_if_deliverable(self, item: int) -> dict[str, Any] | None: ...

    def _queue_of_message(self, item: int) -> str:
        return "default"

    def _is_message_leased(self, item: int) -> bool: ...
    def _requeue_messages(self, items: Any) -> None: ...


@pytest.fixture
def time(monkeypatch) -> Time:
    turned = Time()
    monkeypatch.setattr(delivery, "time", turned)
    return turned


def run(arrivals: Arrivals, tasks: int) -> None:
    while arrivals.ran < tasks:
        arrivals.deliver_available()
        arrivals.until_they_come()


def test_messages_that_come_quickly_one_by_one_are_fetched_together(time):
    arrivals = Arrivals(time, every_s=0.0005)
    run(arrivals, 5000)
    assert arrivals.fetches < arrivals.ran / 4


def test_slow_fetch_does_not_interrupt_its_own_batch(time, monkeypatch):
    def fetch_slowly(wall: float) -> list[int]:
        time.now += 0.1
        return [1] * 10

    arrivals = Arrivals(time, every_s=1)
    monkeypatch.setattr(arrivals, "_fetch_batch", fetch_slowly)
    assert arrivals.deliver_available() == 10


def test_single_message_is_fetched_immediately(time):
    arrivals = Arrivals(time, every_s=0.005)
    run(arrivals, 1000)
    assert time.slept < 1000 * 0.0001


def test_fetches_are_not_delayed_while_tasks_are_in_flight(time):
    run(Arrivals(time, every_s=0.0005, has_unacked_messages=True), 1000)
    assert time.slept == 0
