"""A sender's burst makes SQLite consumers fetch less often."""

import time
from collections.abc import Iterable
from types import SimpleNamespace

import pytest

from celeriac.system.clock import SYSTEM
from celeriac.transports.sqlite.bursts import BURST_LASTS_S, BURST_PAUSE_S, SendStreak, count_sleeps
from celeriac.transports.sqlite.channel import SQLiteDeliverer


def bursts_of(waits: Iterable[bool]) -> list[bool]:
    """Return whether each send is part of a burst, given whether its sender has waited before it."""
    streak, sleeps, found = SendStreak(), 1, []
    for has_waited in waits:
        sleeps += has_waited
        found.append(streak.start_send(sleeps))
        sleeps += 1  # The send waits for the disk.
        streak.end_send(sleeps)
    return found


def test_sends_in_a_loop_are_a_burst_until_the_sender_waits():
    found = bursts_of([False] * 100 + [True] + [False] * 100)
    assert [found[index] for index in (10, 99, 100, 200)] == [False, True, False, True]


def test_caller_that_waits_for_results_never_starts_a_burst():
    assert not any(bursts_of([True, False, False] * 1000))


def test_caller_whose_results_are_late_only_in_a_burst_is_rarely_delayed():
    streak, sleeps, delayed = SendStreak(), 1, 0
    for _ in range(10_000):
        is_burst = streak.start_send(sleeps)
        streak.end_send(sleeps)
        sleeps += is_burst
        delayed += is_burst
    assert delayed < 25


def test_system_that_does_not_count_sleeps_has_no_bursts():
    streak = SendStreak()
    assert not any(streak.start_send(0) for _ in range(100))


def test_sleeps_are_counted():
    before = count_sleeps()
    for _ in range(5):
        time.sleep(0.005)
    assert count_sleeps() > before or not before


@pytest.mark.parametrize(
    ("age_s", "is_mailbox", "pause_s"),
    [(0, False, BURST_PAUSE_S), (2 * BURST_LASTS_S, False, 0), (0, True, 0)],
)
def test_consumer_of_tasks_pauses_during_a_burst(age_s, is_mailbox, pause_s):
    now = 1000.1
    lease = SimpleNamespace(waker=SimpleNamespace(burst_at=now - age_s))
    deliverer = SQLiteDeliverer(
        SimpleNamespace(lease=lease, has_only_no_ack_queues=lambda: is_mailbox), SYSTEM
    )
    deliverer._polled_at = now
    assert deliverer._linger_until(now) == now + pause_s
