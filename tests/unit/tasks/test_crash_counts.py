"""Counting deaths where the broker does not."""

from __future__ import annotations

from kombu.message import Message

from celeriac.worker import crashes
from celeriac.worker.crashes import LocalCrashCounter, unfinished_delivery_count


def test_delivery_count_is_read_from_the_brokers_header():
    assert unfinished_delivery_count(Message(delivery_info={"deliveries": 2})) == 2
    assert unfinished_delivery_count(Message(headers={"x-delivery-count": 3})) == 3
    assert unfinished_delivery_count(Message(headers={"x-delivery-count": "many"})) == 0
    assert unfinished_delivery_count(Message()) == 0


def test_crashes_are_counted_locally_if_the_broker_does_not_count():
    count = LocalCrashCounter()
    assert [count.record_crash("a", 0) for _ in range(3)] == [1, 2, 3]
    assert count.record_crash("b", 0) == 1


def test_higher_of_the_two_counts_applies():
    count = LocalCrashCounter()
    assert count.record_crash("a", 4) == 5
    assert count.record_crash("a", 0) == 6


def test_crash_count_is_reset_when_a_task_ends():
    count = LocalCrashCounter()
    count.record_crash("a", 0)
    count.forget("a")
    assert count.record_crash("a", 0) == 1


def test_number_of_remembered_tasks_is_limited(monkeypatch):
    monkeypatch.setattr(crashes, "_MAX_TRACKED_TASKS", 2)
    count = LocalCrashCounter()
    for name in "abc":
        count.record_crash(name, 0)
    assert [count.record_crash(name, 0) for name in "ca"] == [2, 1]
