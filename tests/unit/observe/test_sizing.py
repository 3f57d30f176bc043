"""Percentiles and pool recommendations."""

import tomllib
from datetime import timedelta

import pytest

from celeriac.observe.demand import Arrival, peak_load, slots_needed_for_max_wait
from celeriac.observe.sizing import MIB, PoolLoad, recommend_pool_settings
from celeriac.plan import Pool, check, read_plan
from celeriac.plan.tables.queues import Autoscale, Replicas, Resources
from celeriac.records.tally import AttemptMeasurements, AttemptTotals, Histogram

WAITS = {"run_s": 1.0, "cpu_s": 0.001}
COMPUTES = {"run_s": 2.0, "cpu_s": 1.9}
A_DAY_S = 86_400.0


def advise(measurements, *, attempts=20, pool=None, **load):
    totals = AttemptTotals()
    for _ in range(attempts):
        totals.add(AttemptMeasurements("succeeded", **measurements))
    settings = {"concurrency": 8, "resources": Resources(cpu="4")} | (pool or {})
    return recommend_pool_settings("web", Pool(queues=("q",), **settings), PoolLoad(totals=totals, **load))


def test_percentiles_of_merged_histograms_are_within_five_percent():
    whole, halves = Histogram(), [Histogram(), Histogram()]
    for value in range(1, 1001):
        halves[value % 2].add(value / 100)
    for half in halves:
        whole.merge(half)
    assert [whole.percentile(percent) for percent in (50, 95, 99)] == pytest.approx([5, 9.5, 9.9], rel=0.05)
    assert Histogram().percentile(50) is None


@pytest.mark.parametrize(
    ("measurements", "profile"),
    [
        (COMPUTES, "cpu"),
        ({"run_s": 8.0, "cpu_s": 1.9, "cpu_wait_s": 6.0}, "cpu"),
        ({"run_s": 1.0, "cpu_s": 0.1}, "io"),
        ({"run_s": 1.0, "cpu_s": 1 / 32, "cpu_wait_s": 31 / 32}, "io"),
        ({"run_s": 1.0, "cpu_s": 1.0, "memory_bytes": 2048 * MIB}, "ram"),
        ({"run_s": 1.0}, None),
    ],
)
def test_profile_follows_resource_usage(measurements, profile):
    assert advise(measurements).profile == profile


def test_few_runs_give_no_settings():
    advice = advise(WAITS, attempts=5)
    assert tomllib.loads(advice.toml) == {"pools": {"web": {}}}
    assert "Too little data" in advice.toml


@pytest.mark.parametrize(
    ("load", "slots"),
    [
        ({"observed_s": A_DAY_S}, 4),
        ({"observed_s": 60.0}, 8),
        ({"observed_s": A_DAY_S, "has_waited": True}, 8),
        ({"observed_s": A_DAY_S, "is_late": True}, 9),
    ],
)
def test_pool_shrinks_only_after_a_long_time_without_waiting(load, slots):
    advice = advise(WAITS, slots=2, **load)
    assert advice.concurrency * advice.replicas == slots


def test_computing_tasks_get_more_workers_and_leave_threads():
    advice = advise(COMPUTES, pool={"executor": "threads", "concurrency": 20}, slots=10)
    assert advice.settings == {
        "profile": "cpu",
        "executor": "processes",
        "concurrency": 4,
        "replicas": 3,
        "grace": "1m",
    }
    assert "GIL" in advice.toml


@pytest.mark.parametrize("executor", [None, "processes", "prefork", "asyncio"])
def test_executor_is_otherwise_left_alone(executor):
    settings = advise(WAITS | {"memory_bytes": 50 * MIB}, pool={"executor": executor}).settings
    assert not {"executor", "profile"} & settings.keys()


def test_coroutines_get_slots_and_not_workers():
    advice = advise({"run_s": 1.0}, pool={"executor": "asyncio", "concurrency": 100}, slots=600)
    assert (advice.concurrency, advice.replicas) == (600, 1)
    assert advise(WAITS, pool={"executor": "threads"}, has_coroutines=True).profile is None


@pytest.mark.parametrize(
    ("run_s", "load", "grace_s"),
    [
        (1.0, {}, 60),
        (1.0, {"time_limit_s": 120.0}, 120),
        (100.0, {}, 150),
        (1.0, {"longest_running_s": 200.0}, 300),
    ],
)
def test_grace_covers_time_limits_and_running_tasks_and_never_shrinks(run_s, load, grace_s):
    assert advise({"run_s": run_s}, **load).grace_s == grace_s


def test_advice_keeps_the_starting_size_within_a_smaller_range():
    pool = {"concurrency": 30, "autoscale": Autoscale(min=2, max=40)}
    advised = tomllib.loads(advise(COMPUTES, pool=pool).toml)["pools"]["web"]
    assert advised["concurrency"] == advised["autoscale"]["max"] < 30


def test_advice_keeps_scaling_ranges_and_passes_the_check(tmp_path):
    pool = {
        "concurrency": None,
        "autoscale": Autoscale(min=2, max=4),
        "replicas": Replicas(min=1, max=2),
        "time_limit": timedelta(minutes=2),
    }
    advice = advise(COMPUTES | {"memory_bytes": 100 * MIB}, pool=pool, slots=10, time_limit_s=120.0)
    assert tomllib.loads(advice.toml)["pools"]["web"] == {
        "autoscale": {"min": 2, "max": 4},
        "replicas": {"min": 1, "max": 3},
        "grace": "2m",
        "max_memory_per_child": "256MiB",
        "resources": {"cpu": "4", "memory": "1152MiB"},
    }
    path = tmp_path / "celeriac.toml"
    path.write_text(f'[queues.default]\n{advice.toml}\nqueues = ["default"]\ntime_limit = "2m"\n')
    assert check(read_plan(path)) == []


def test_burst_needs_the_slots_that_start_it_within_half_of_max_wait():
    burst = [Arrival(0.0, 1.0, max_wait_s=10.0)] * 80
    assert slots_needed_for_max_wait(burst) == 14
    assert slots_needed_for_max_wait([Arrival(0.0, 1.0)] * 80) == 1
    assert slots_needed_for_max_wait([]) == 1


def test_peak_load_is_that_of_the_busiest_window():
    quiet = [Arrival(float(second), 1.0) for second in range(100)]
    busy = [Arrival(100 + tenth / 10, 1.0) for tenth in range(200)]
    assert peak_load([*quiet, *busy], 10.0) == pytest.approx(10, rel=0.02)
