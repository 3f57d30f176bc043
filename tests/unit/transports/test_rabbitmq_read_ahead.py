"""The prefetch count of a slot on RabbitMQ."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celeriac.transports.rabbitmq import read_ahead
from celeriac.transports.rabbitmq.read_ahead import ReadAhead


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(read_ahead, "time", clock)
    return clock


def after_tasks(clock: SimpleNamespace, durations_s: list[float], pause_s: float = 0.0) -> ReadAhead:
    ahead = ReadAhead()
    for duration_s in durations_s:
        clock.now += pause_s + duration_s
        ahead.record_finished_task(clock.now - duration_s)
    return ahead


def delivery(tag: int) -> SimpleNamespace:
    return SimpleNamespace(delivery_info={"delivery_tag": tag})


@pytest.mark.parametrize(("task_s", "count"), [(0.0001, 512), (0.002, 32), (0.02, 4), (0.03, 0), (5, 0)])
def test_count_covers_a_moment_of_work(clock, task_s, count):
    assert after_tasks(clock, [task_s] * 2000).prefetch_count == count


def test_count_grows_on_a_slow_connection_but_not_for_occasional_tasks(clock):
    assert after_tasks(clock, [0.0001] * 100, pause_s=0.05).prefetch_count > 0
    assert after_tasks(clock, [0.0001] * 100, pause_s=0.5).prefetch_count == 0


def test_count_stays_low_if_short_tasks_are_mixed_with_long_ones(clock):
    assert after_tasks(clock, [*[0.0001] * 10, 1.0] * 100).prefetch_count == 0


def test_raised_count_is_outdated_once_a_message_has_waited_or_none_arrives(clock):
    waiting, idle = after_tasks(clock, [0.0001] * 100), after_tasks(clock, [0.0001] * 100)
    waiting.add(delivery(1), is_returnable=True)
    assert (waiting.is_outdated, idle.is_outdated) == (False, False)
    clock.now += 0.5
    assert (waiting.is_outdated, idle.is_outdated) == (True, False)
    clock.now += 1
    assert idle.is_outdated


def test_message_that_the_parent_has_requeued_is_not_kept(clock):
    ahead = ReadAhead()
    ahead.requeued_tags = {2}
    for tag in (1, 2, 3, 4):
        ahead.add(delivery(tag), is_returnable=tag != 3)
    assert ahead.take_returnable_tags() == [1, 4]
    assert [waiting.tag for waiting in ahead.waiting] == [3]
