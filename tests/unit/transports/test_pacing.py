"""A worker reads ahead only while its tasks are short and frequent."""

from __future__ import annotations

import pytest

from celeriac.transports.pacing import ReadAheadSize


class Pool:
    def __init__(self) -> None:
        self.size, self.now = ReadAheadSize(), 100.0

    def run(self, count: int, task_s: float, gap_s: float = 0.0) -> int:
        for _ in range(count):
            self.now += task_s + gap_s
            self.size.record_tasks(1, task_s, self.now)
        return self.size.per_slot


@pytest.mark.parametrize(("task_s", "expected"), [(0.0, 256), (0.0001, 256), (0.0049, 10), (0.02, 0), (3, 0)])
def test_count_covers_a_moment_of_work(task_s, expected):
    assert Pool().run(1000, task_s) == expected


def test_a_few_short_tasks_change_nothing():
    assert Pool().run(15, 0.0001) == 0


def test_rare_tasks_end_reading_ahead():
    pool = Pool()
    assert pool.run(16, 0.0001) == 256
    assert pool.run(256, 0.0001, gap_s=0.5) == 0
    assert pool.run(1000, 0.0001, gap_s=0.5) == 0


def test_idle_pool_stops_reading_ahead():
    pool = Pool()
    pool.run(16, 0.0001)
    pool.size.reset_if_idle(pool.now + 0.9)
    assert pool.size.per_slot == 256
    pool.size.reset_if_idle(pool.now + 1.1)
    assert pool.size.per_slot == 0


def test_mixed_workload_soon_stops_giving_messages_back():
    pool, stalls = Pool(), 0
    for _ in range(100):
        if pool.run(100, 0.001):
            stalls += 1
            pool.size.record_stall(pool.now)
        pool.run(1, 10)
    assert stalls == 1
    assert pool.run(1000, 0.001) > 0
