"""Measures one tuned system, using a dedicated Redis server and directory."""

from collections.abc import Iterator
from contextlib import contextmanager

from redis import Redis

from benchmarks.harness.processes import memory_mb, scratch_directory
from benchmarks.tuned.runner import BenchmarkRunner
from benchmarks.tuned.systems import NAPS_AT_ONCE, SystemUnderTest, environ_of
from servers.redis_server import RedisServer, running_redis

# Each measurement sends this share of `SystemUnderTest.tasks`.
TASK_SHARE = 0.4
LARGE_TASKS, LARGE_BYTES = 600, 100_000
IO_BOUND_TASKS = 2_000

Figures = dict[str, float]


def measure_system_once(system: SystemUnderTest, scale: float = 1.0, *, stored: bool = True) -> Figures:
    """Measure one system once.

    Returns:
        Rates in tasks per second (`enqueue`, `bulk_enqueue`, `drain`, `end_to_end`, `end_to_end_100kb` and
        `naps`), `idle_mb`, `message_bytes` and the number of `duplicates`.

    Raises:
        TimeoutError, RuntimeError: If a task is lost, or if Celeriac runs one twice.
    """
    count = int(system.tasks * TASK_SHARE * scale)
    with _new_runner(system, stored=stored) as (runner, redis):
        figures = _measure_sends(runner, redis, count)
        with runner.workers(system.workers) as process_ids:
            figures["drain"] = _measure_drain(runner)
            # The drain has warmed up the workers.
            figures["end_to_end"] = _measure_end_to_end(runner, count)
            figures["idle_mb"] = memory_mb(process_ids)
            figures["end_to_end_100kb"] = _measure_end_to_end(runner, int(LARGE_TASKS * scale), LARGE_BYTES)
        figures["duplicates"] = runner.check()
    if system.nappers:
        with _new_runner(system, stored=stored) as (runner, _):
            runner.send(
                "in_bulk" if system.sends_in_bulk else "one_by_one", int(IO_BOUND_TASKS * scale), kind="nap"
            )
            with runner.workers(system.nappers, BENCH_NAPPERS=str(NAPS_AT_ONCE // 2)):
                figures["naps"] = _measure_drain(runner)
            figures["duplicates"] += runner.check()
    return figures


@contextmanager
def _new_runner(system: SystemUnderTest, *, stored: bool) -> Iterator[tuple[BenchmarkRunner, RedisServer]]:
    with scratch_directory() as directory, running_redis(directory) as redis:
        yield BenchmarkRunner(system, directory, environ_of(system, directory, redis, stored=stored)), redis


def _measure_sends(runner: BenchmarkRunner, redis: RedisServer, count: int) -> Figures:
    """Fill the queue while no worker is running."""
    figures: Figures = {}
    with Redis.from_url(redis.url) as client:
        memory_before = client.info("memory")["used_memory"]
        timing = runner.send("one_by_one", count)
        figures["enqueue"] = count / (timing["ended"] - timing["started"])
        if not runner.system.is_embedded:
            figures["message_bytes"] = (client.info("memory")["used_memory"] - memory_before) / count
    if runner.system.sends_in_bulk:
        timing = runner.send("in_bulk", count)
        figures["bulk_enqueue"] = count / (timing["ended"] - timing["started"])
    return figures


def _measure_drain(runner: BenchmarkRunner) -> float:
    """Return the tasks per second between the first and the last completion."""
    progress = runner.wait()
    return (runner.sent - 1) / (progress.last - progress.first)


def _measure_end_to_end(runner: BenchmarkRunner, count: int, payload_bytes: int = 0) -> float:
    """Return the tasks per second between the first send and the last completion."""
    timing = runner.send(
        "one_by_one", count, kind="load" if payload_bytes else "noop", payload_bytes=payload_bytes
    )
    return count / (runner.wait().last - float(timing["started"]))
