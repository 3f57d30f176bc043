"""Aggregated statistics on SQLite and PostgreSQL."""

import time
from contextlib import closing

import msgspec
import pytest

from celeriac.records import Description, EventDetail, Run, RunEvent, RunStore
from celeriac.records.stats import PERIODS, StatsStore


class FixedClock:
    def __init__(self):
        self.now = time.time()

    def wall(self):
        return self.now


@pytest.fixture(params=["sqlite", "postgresql"])
def stores(request, tmp_path):
    is_file = request.param == "sqlite"
    url = "sqlite:///records.db" if is_file else request.getfixturevalue("postgres_server").new_database()
    clock = FixedClock()
    with closing(RunStore(url, tmp_path, clock)) as runs, closing(StatsStore(url, tmp_path, clock)) as stats:
        yield runs, stats, clock


def run(task_id, task, *events):
    return Run(task_id=task_id, history=events, description=Description(True, 1.0, task, "low"))


def test_each_attempt_is_counted_once_however_often_it_is_reported(stores):
    runs, stats, clock = stores
    assert (stats.stats_by_task(PERIODS["hour"]), stats.peak_queue_depths(PERIODS["hour"])) == ([], {})
    start = clock.now - 30
    first = (RunEvent(start, "running", "w", 1, 0, start - 2), RunEvent(start + 1, "retrying", "w", 1))
    second = RunEvent(
        start + 5, "succeeded", "w", 2, run_s=0.5, detail=EventDetail(cpu_s=0.25, memory_bytes=7)
    )
    for batch in ([run("a", "shop.a", *first)], [run("a", "shop.a", second), run("b", "shop.b", second)]) * 2:
        runs.store_runs(batch)
    for period in PERIODS.values():
        tallies = [row.tally for row in stats.stats_by_task(period, task="shop.a")]
        assert sum(tally.succeeded for tally in tallies) == sum(tally.retried for tally in tallies) == 1
        assert max(tally.wait.max_s for tally in tallies) == pytest.approx(2)
        assert sum(row.tally.attempts for row in stats.stats_by_queue(period, queue="low")) == 3
        assert sum(row.tally.cpu_s for row in stats.stats_by_task(period)) == 0.5


def test_totals_equal_the_sum_of_a_periods_intervals(stores):
    runs, stats, clock = stores
    clock.now = 1_800_000_000.0 + 1234
    ages_s = {*range(0, 4000, 200), *range(0, 90_000, 2000), *range(0, 9 * 86400, 9000)}
    runs.store_runs([run(str(age), "shop.a", RunEvent(clock.now - age, "succeeded")) for age in ages_s])
    clock.now += 700
    for period in PERIODS.values():
        totals = stats.totals_by_task(period)
        expected = sum(clock.now - 700 - age >= period.interval_start_times(clock.now)[0] for age in ages_s)
        assert sum(row.tally.attempts for row in totals) == expected
        assert len(totals) < len(stats.stats_by_task(period))


def test_depths_keep_the_maximum_and_expired_rows_are_deleted(stores):
    runs, stats, clock = stores
    runs.store_runs([run("a", "shop.a", RunEvent(clock.now, "succeeded"))])
    for depth in (3, 9, 4):
        stats.record_queue_depths({"low": depth, "high": 1})
    assert list(stats.peak_queue_depths(PERIODS["hour"]).values()) == [10]
    assert list(stats.peak_queue_depths(PERIODS["week"], ["low"]).values()) == [9]
    clock.now += 2 * 86400
    stats.record_queue_depths({})
    clock.now -= 2 * 86400
    assert [len(stats.stats_by_task(period)) for period in PERIODS.values()] == [0, 0, 1]
    assert [len(stats.peak_queue_depths(period)) for period in PERIODS.values()] == [0, 0, 1]


def test_event_with_details_is_readable_by_code_that_does_not_know_them():
    class EarlierSighting(msgspec.Struct, array_like=True):
        at: float
        state: str

    encoded = msgspec.json.encode(RunEvent(1.0, "succeeded", detail=EventDetail(result="5")))
    assert msgspec.json.decode(encoded, type=EarlierSighting) == EarlierSighting(1.0, "succeeded")
