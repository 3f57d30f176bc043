"""A worker reads ahead only while its tasks are short and frequent."""

import pytest

from celeriac.transports.pacing import Linger, ReadAheadSize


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


#: A moment at which lingering is tried, and one at which it is not.
TRIAL, LATER = 100.001, 100.1


def lingers(linger: Linger, now: float) -> bool:
    return linger.next_batch_at(now) > now


def test_lingering_is_tried_only_briefly_and_only_just_after_a_batch():
    linger = Linger()
    assert not lingers(linger, TRIAL)
    linger.record_batch(1, TRIAL, has_lingered=False)
    assert linger.next_batch_at(TRIAL + 0.001) == pytest.approx(TRIAL + 0.004)
    linger.record_batch(50, LATER, has_lingered=False)
    assert not lingers(linger, LATER)


def test_lingering_continues_until_eight_batches_in_a_row_have_gained_nothing():
    linger = Linger()
    linger.record_batch(2, LATER, has_lingered=True)
    for _ in range(8):
        assert lingers(linger, LATER)
        linger.record_batch(1, LATER, has_lingered=True)
    assert not lingers(linger, LATER)


def test_empty_batch_does_not_extend_the_wait():
    linger = Linger()
    linger.record_batch(2, LATER, has_lingered=True)
    linger.record_batch(0, LATER + 0.004, has_lingered=True)
    assert not lingers(linger, LATER + 0.005)
