"""Percentiles and pool recommendations."""

import tomllib

import pytest

from celeriac.observe.sizing import MIB, recommend_pool_settings
from celeriac.records.tally import AttemptMeasurements, AttemptTotals, Histogram


def tally_of(**measurements):
    tally = AttemptTotals()
    tally.add(AttemptMeasurements("succeeded", **measurements))
    return tally


def test_percentiles_of_merged_histograms_are_within_five_percent():
    whole, halves = Histogram(), [Histogram(), Histogram()]
    for value in range(1, 1001):
        halves[value % 2].add(value / 100)
    for half in halves:
        whole.merge(half)
    assert [whole.percentile(percent) for percent in (50, 95, 99)] == pytest.approx([5, 9.5, 9.9], rel=0.05)
    assert Histogram().percentile(50) is None


@pytest.mark.parametrize(
    ("measurements", "profile", "concurrency"),
    [
        ({"run_s": 2.0, "cpu_s": 1.9}, "cpu", 4),
        ({"run_s": 8.0, "cpu_s": 1.9, "cpu_wait_s": 6.0}, "cpu", 4),
        ({"run_s": 1.0, "cpu_s": 0.1}, "io", 40),
        ({"run_s": 1.0, "cpu_s": 1 / 32, "cpu_wait_s": 31 / 32}, "io", 4),
        ({"run_s": 1.0, "cpu_s": 1.0, "memory_bytes": 2048 * MIB}, "ram", 1),
        ({"run_s": 1.0}, None, 80),
    ],
)
def test_recommended_profile_follows_resource_usage(measurements, profile, concurrency):
    advice = recommend_pool_settings("web", tally_of(**measurements), cpus=4)
    assert (advice.profile, advice.concurrency) == (profile, concurrency)


def test_load_memory_and_the_longest_run_size_the_pool():
    advice = recommend_pool_settings(
        "web", tally_of(run_s=40.0, cpu_s=39.0, memory_bytes=100 * MIB), cpus=4, busy_slots=7
    )
    assert tomllib.loads(advice.toml)["pools"]["web"] == {
        "profile": "cpu",
        "executor": "prefork",
        "concurrency": 4,
        "replicas": 3,
        "grace": "60s",
        "max_memory_per_child": "256MiB",
        "resources": {"memory": "512MiB"},
    }
