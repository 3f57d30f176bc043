"""Compares the systems with network latency, concurrent senders, web requests and task events.

A run takes a few minutes:

python -m benchmarks.conditions [ROUNDS [SCALE]]
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from tests.servers.redis_server import RedisServer, running_redis

from benchmarks.line import slow_line
from benchmarks.processes import scratch_directory
from benchmarks.runner import Runner
from benchmarks.systems import STOCK, SYSTEMS, System, environ_of

ROUNDS = 1
SENDERS = 8
# The time allowed for eight processes to start on two cores.
_STARTED_WITHIN_S = 12.0
_REQUESTS = 100
_COMPARED = (
    STOCK.name, "taskiq, streams, 2 processes", "saq, 2 processes", "dramatiq, 2 × 8 threads", "huey, 2 processes",
    "Celeriac, solo × 2", "Celeriac, processes 2",
)  # fmt: skip
# The plan tables that enable task history and metrics.
_OBSERVED = "\n[records]\n[metrics]\n"


def _runner(system: System, folder: Path, redis: RedisServer) -> Runner:
    return Runner(system, folder, environ_of(system, folder, redis, stored=True))


def _drained(runner: Runner, tasks: int, **environ: str) -> float:
    """Fill the queue, then run the workers; return tasks a second."""
    runner.send("in_bulk" if runner.system.sends_in_bulk else "one_by_one", tasks)
    with runner.workers(runner.system.workers, **environ):
        tally = runner.wait()
    runner.check()
    return (runner.sent - 1) / (tally.last - tally.first)


def far(system: System, folder: Path, redis: RedisServer, tasks: int) -> float:
    """Measure the drain rate with 1 ms of round-trip latency between the workers and the server."""
    runner = _runner(system, folder, redis)
    (folder / "far").mkdir()
    with slow_line(redis.port) as port:
        environ = environ_of(system, folder / "far", replace(redis, port=port), stored=True)
        return _drained(runner, tasks, **environ | {"BENCH_TICKS": str(runner.ticks)})


def observed(system: System, folder: Path, redis: RedisServer, tasks: int) -> float | None:
    """Measure the drain rate with task events enabled. Return None for systems without events."""
    if system.app == "stock":
        system = replace(system, workers=tuple((*command, "-E") for command in system.workers))
    elif not system.is_ours:
        return None
    runner = _runner(system, folder, redis)
    if system.is_ours:
        plan = folder / "celeriac.toml"
        plan.write_text(plan.read_text() + _OBSERVED)
    return _drained(runner, tasks)


def together(system: System, folder: Path, redis: RedisServer, tasks: int) -> float:
    """Return the combined send rate of eight processes, with one call per task."""
    runner = _runner(system, folder, redis)
    runner.environ["BENCH_START"] = str(time.monotonic() + _STARTED_WITHIN_S)
    with ThreadPoolExecutor(SENDERS) as threads:
        sent = list(threads.map(lambda _: runner.send("one_by_one", tasks // SENDERS), range(SENDERS)))
    return runner.sent / (max(it["ended"] for it in sent) - min(it["started"] for it in sent))


def request(system: System, folder: Path, redis: RedisServer, tasks: int) -> float:
    """Return the median time in milliseconds that a caller waits to send one task to idle workers."""
    runner = _runner(system, folder, redis)
    runner.send("one_by_one", 200)
    with runner.workers(system.workers):
        runner.wait()
        return 1000 * statistics.median(runner.send("one_by_one", _REQUESTS, what="idle")["calls"])


# Maps each column heading to its measurement function.
CONDITIONS: dict[str, Callable[[System, Path, RedisServer, int], float | None]] = {
    "drain, server 1 ms away": far,
    "drain, with events": observed,
    f"{SENDERS} senders": together,
    "a request waits, ms": request,
}


def main(rounds: int, scale: float) -> None:
    """Print a table of medians, with each rate's ratio to stock Celery's prefork."""
    systems = [system for system in SYSTEMS if system.name in _COMPARED]
    taken: dict[tuple[str, str], list[float]] = {}
    with scratch_directory() as scratch:
        for turn in range(rounds):
            for place, system in enumerate(systems):
                for number, (what, measure) in enumerate(CONDITIONS.items()):
                    folder = scratch / f"{turn}-{place}-{number}"
                    (folder / "redis").mkdir(parents=True)
                    with running_redis(folder / "redis") as redis:
                        figure = measure(system, folder, redis, int(system.tasks * scale))
                    if figure is not None:
                        taken.setdefault((system.name, what), []).append(figure)
                        print(f"{turn + 1} {system.name}, {what}: {figure:,.1f}", flush=True)
    print(f"| | {' | '.join(CONDITIONS)} | if a worker is killed |\n|---|{'---:|' * len(CONDITIONS)}---|")
    for system in systems:
        cells = [_cell(taken, system.name, what) for what in CONDITIONS]
        print(f"| {system.name} | {' | '.join(cells)} | {system.loses or 'its tasks run again'} |")


def _cell(taken: dict[tuple[str, str], list[float]], name: str, what: str) -> str:
    if (name, what) not in taken:
        return ""
    figure = statistics.median(taken[name, what])
    if what.endswith("ms"):
        return f"{figure:.2f}"
    return f"{figure:,.0f} ({figure / statistics.median(taken[STOCK.name, what]):.1f}×)"


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, float(sys.argv[2]) if len(sys.argv) > 2 else 1.0)
