"""Telling a memory leak from harmless growth, and measuring the memory and CPU time of one task."""

import random
import sys
import threading
import time

import pytest

from celeriac.observe.usage import _TaskUsageMeasurements
from celeriac.observe.vitals import MemoryTrend

MIB = 2**20
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def leaks_at(sizes_mib, activity=lambda number: number):
    """Return the positions of the samples after which the process counted as leaking."""
    trend, found = MemoryTrend(1, 0.0, 50 * MIB), []
    for number, size in enumerate(sizes_mib):
        trend.add(float(number), int(size * MIB), activity(number))
        found += [number] if trend.leak else []
    return found


@pytest.mark.full(except_for=["10", "1"])
@pytest.mark.parametrize("mib_per_sample", [10, 1, 0.01])
def test_steady_growth_is_a_leak_even_after_a_quiet_start_and_beside_large_tasks(mib_per_sample):
    chance = random.Random(1)
    floor = [50.0] * 5000 + [50 + mib_per_sample * number for number in range(int(600 / mib_per_sample))]
    found = leaks_at(size + chance.choice([0, 0, 300]) for size in floor)
    assert found
    assert found[0] > 5000


def test_cache_long_task_and_large_tasks_are_not_leaks():
    chance = random.Random(2)
    assert not leaks_at([50] * 30 + [900] * 300)
    assert not leaks_at(range(50, 2000, 5), activity=lambda _: "one task")
    assert not leaks_at(50 + chance.random() * 800 for _ in range(5000))


def measure(measurements, task):
    measurements.start_measuring("id")
    task()
    measurements.stop_measuring("id")
    return measurements.pop_usage("id")


@linux_only
def test_memory_of_a_task_is_independent_of_earlier_peaks_and_leaks():
    measurements, kept = _TaskUsageMeasurements(owns_process=True), []
    fresh = measure(measurements, list)["memory_bytes"]
    measure(measurements, lambda: b"x" * (150 * MIB))

    smaller = measure(measurements, lambda: len(b"x" * (100 * MIB)))
    leaking = measure(measurements, lambda: kept.append(b"x" * (100 * MIB)))
    empty = measure(measurements, list)

    assert smaller["memory_bytes"] - fresh == pytest.approx(100 * MIB, abs=20 * MIB)
    assert leaking["retained_bytes"] == pytest.approx(100 * MIB, abs=20 * MIB)
    assert empty["memory_bytes"] - fresh < 20 * MIB


@linux_only
def test_waiting_for_the_gil_is_told_from_waiting_for_io(eventually):
    measurements, shares = _TaskUsageMeasurements(owns_process=False), {}

    def compute():
        end = time.thread_time() + 0.15
        while time.thread_time() < end:
            sum(range(2000))

    def run(name, task):
        began = time.monotonic()
        measurements.start_measuring(name)
        task()
        measurements.stop_measuring(name)
        usage = measurements.pop_usage(name)
        shares[name] = usage["cpu_s"] / max(time.monotonic() - began - usage["cpu_wait_s"], usage["cpu_s"])

    tasks = {**dict.fromkeys("abcd", compute), "sleep": lambda: time.sleep(0.5)}

    def are_told_apart():
        threads = [threading.Thread(target=run, args=item) for item in tasks.items()]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert shares.pop("sleep") < 0.1
        assert sum(shares.values()) / len(shares) > 0.5
        return True

    # A stall of the whole process looks like waiting for I/O, and spoils that measurement.
    eventually(are_told_apart, within=10)
