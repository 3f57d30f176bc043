"""Compares the systems with network latency, concurrent senders, web requests and task events.

A run takes a few minutes:

python -m benchmarks.tuned.conditions [ROUNDS [SCALE]]
"""

import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.latency_proxy import running_proxy
from benchmarks.harness.processes import scratch_directory
from benchmarks.tuned.runner import BenchmarkRunner
from benchmarks.tuned.systems import STOCK, SYSTEMS, SystemUnderTest, environ_of
from servers.redis_server import RedisServer, running_redis

ROUNDS = 1
SENDERS = 8
# The time allowed for eight processes to start on two cores.
_STARTUP_S = 12.0
_REQUESTS = 100
_COMPARED = (
    STOCK.name, "taskiq, streams, 2 processes", "saq, 2 processes", "dramatiq, 2 × 8 threads", "huey, 2 processes",
    "Celeriac, solo × 2", "Celeriac, processes 2",
)  # fmt: skip
# The plan tables that enable task history and metrics.
_HISTORY_TABLES = "\n[records]\n[metrics]\n"


def _create_runner(system: SystemUnderTest, directory: Path, redis: RedisServer) -> BenchmarkRunner:
    return BenchmarkRunner(system, directory, environ_of(system, directory, redis, stored=True))


def _measure_drain(runner: BenchmarkRunner, tasks: int, **environ: str) -> float:
    """Fill the queue, run the workers, and return the tasks per second."""
    runner.send("in_bulk" if runner.system.sends_in_bulk else "one_by_one", tasks)
    with runner.workers(runner.system.workers, **environ):
        progress = runner.wait()
    runner.check()
    return (runner.sent - 1) / (progress.last - progress.first)


def measure_drain_with_latency(
    system: SystemUnderTest, directory: Path, redis: RedisServer, tasks: int
) -> float:
    """Measure the drain rate with 1 ms of round-trip latency between the workers and the server."""
    runner = _create_runner(system, directory, redis)
    (directory / "far").mkdir()
    with running_proxy(redis.port) as port:
        environ = environ_of(system, directory / "far", replace(redis, port=port), stored=True)
        return _measure_drain(runner, tasks, **environ | {"BENCH_TICKS": str(runner.ticks)})


def measure_drain_with_events(
    system: SystemUnderTest, directory: Path, redis: RedisServer, tasks: int
) -> float | None:
    """Measure the drain rate with task events enabled. Return None for systems without events."""
    if system.app == "stock":
        system = replace(system, workers=tuple((*command, "-E") for command in system.workers))
    elif not system.is_ours:
        return None
    runner = _create_runner(system, directory, redis)
    if system.is_ours:
        plan = directory / "celeriac.toml"
        plan.write_text(plan.read_text() + _HISTORY_TABLES)
    return _measure_drain(runner, tasks)


def measure_concurrent_sends(
    system: SystemUnderTest, directory: Path, redis: RedisServer, tasks: int
) -> float:
    """Return the combined send rate of eight processes, with one call per task."""
    runner = _create_runner(system, directory, redis)
    runner.environ["BENCH_START"] = str(time.monotonic() + _STARTUP_S)
    with ThreadPoolExecutor(SENDERS) as threads:
        sent = list(threads.map(lambda _: runner.send("one_by_one", tasks // SENDERS), range(SENDERS)))
    return runner.sent / (max(timing["ended"] for timing in sent) - min(timing["started"] for timing in sent))


def measure_send_latency(system: SystemUnderTest, directory: Path, redis: RedisServer, tasks: int) -> float:
    """Return the median time in milliseconds that a caller waits to send one task to idle workers."""
    runner = _create_runner(system, directory, redis)
    runner.send("one_by_one", 200)
    with runner.workers(system.workers):
        runner.wait()
        return 1000 * statistics.median(runner.send("one_by_one", _REQUESTS, what="idle")["calls"])


# Maps each column heading to its measurement function.
CONDITIONS: dict[str, Callable[[SystemUnderTest, Path, RedisServer, int], float | None]] = {
    "drain, 1 ms latency": measure_drain_with_latency,
    "drain, with events": measure_drain_with_events,
    f"{SENDERS} senders": measure_concurrent_sends,
    "send latency, ms": measure_send_latency,
}


def main(rounds: int, scale: float) -> None:
    """Print a table of medians, with each rate's ratio to stock Celery's prefork."""
    systems = [system for system in SYSTEMS if system.name in _COMPARED]
    measurements: dict[tuple[str, str], list[float]] = {}
    with scratch_directory() as scratch:
        for round_number in range(rounds):
            for index, system in enumerate(systems):
                for number, (condition, measure) in enumerate(CONDITIONS.items()):
                    directory = scratch / f"{round_number}-{index}-{number}"
                    (directory / "redis").mkdir(parents=True)
                    with running_redis(directory / "redis") as redis:
                        figure = measure(system, directory, redis, int(system.tasks * scale))
                    if figure is not None:
                        measurements.setdefault((system.name, condition), []).append(figure)
                        print(f"{round_number + 1} {system.name}, {condition}: {figure:,.1f}", flush=True)
    print(f"| | {' | '.join(CONDITIONS)} | if a worker is killed |\n|---|{'---:|' * len(CONDITIONS)}---|")
    for system in systems:
        cells = [_format_table_cell(measurements, system.name, condition) for condition in CONDITIONS]
        print(f"| {system.name} | {' | '.join(cells)} | {system.loses or 'its tasks run again'} |")


def _format_table_cell(measurements: dict[tuple[str, str], list[float]], name: str, condition: str) -> str:
    if (name, condition) not in measurements:
        return ""
    figure = statistics.median(measurements[name, condition])
    if condition.endswith("ms"):
        return f"{figure:.2f}"
    return f"{figure:,.0f} ({figure / statistics.median(measurements[STOCK.name, condition]):.1f}×)"


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, float(sys.argv[2]) if len(sys.argv) > 2 else 1.0)
