"""Measures the cost of limits, the benefit of batches, and how one key's backlog delays other keys.

PYTHONPATH=. python -m benchmarks.features.limits [ROUNDS]
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import celery
import psutil

import celeriac
from benchmarks.harness.processes import scratch_directory
from servers.redis_server import running_redis

ROUNDS, TASKS, BACKLOG, KEYS = 5, 4000, 100_000, 100
_PLAN = """\
[celeriac]
name = "bench"
imports = ["bench_tasks"]
broker = "${BENCH_REDIS}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "processes"
concurrency = 2

[tasks."bench.limited"]
key = "account"
concurrency = 2

[tasks."bench.write_many"]
batch = { size = 100, wait = "1s" }
"""
_CODE = """\
import time
from celery import shared_task

@shared_task(name="bench.free")
def free(account): ...

@shared_task(name="bench.limited")
def limited(account): ...

@shared_task(name="bench.write")
def write(account):
    time.sleep(0.005)

@shared_task(name="bench.write_many")
def write_many(accounts):
    time.sleep(0.005)
"""


def measure_rate(task: Any) -> float:
    """Return the end-to-end throughput in tasks per second, from `delay()` to the result."""
    started = time.perf_counter()
    results = [task.delay(number % KEYS) for number in range(TASKS)]
    for each in results:
        each.get(timeout=300)
    return TASKS / (time.perf_counter() - started)


def cost_ms(task: Any) -> float:
    """Return the combined CPU time per call of the sender, the workers and Redis."""

    def used_s() -> float:
        own = psutil.Process()
        return sum(sum(each.cpu_times()[:2]) for each in [own, *own.children(recursive=True)])

    before = used_s()
    measure_rate(task)
    return 1000 * (used_s() - before) / TASKS


@contextmanager
def running_redis_and_worker(directory: Path) -> Iterator[Any]:
    """Start Redis and a two-process worker, and yield an app that can send the tasks in `_CODE`."""
    (directory / "celeriac.toml").write_text(_PLAN)
    (directory / "bench_tasks.py").write_text(_CODE)
    (directory / "redis").mkdir()
    with running_redis(directory / "redis") as redis:
        os.environ["BENCH_REDIS"] = redis.url
        app: Any = celeriac.adopt(celery.Celery("bench", set_as_current=False), directory / "celeriac.toml")

        def stub(account: int) -> None:
            """Placeholder for the task in the sending process."""

        for name in ("free", "limited", "write", "write_many"):
            app.task(name=f"bench.{name}")(stub)
        environ = {**os.environ, "PYTHONPATH": os.pathsep.join([str(directory), *sys.path])}
        command = [sys.executable, "-m", "celeriac", "worker", "web"]
        worker = subprocess.Popen(command, cwd=directory, env=environ, stderr=subprocess.DEVNULL)
        try:
            yield app
        finally:
            worker.terminate()
            worker.wait()
            app.close()


def measure_limits(app: Any, rounds: int = ROUNDS) -> dict[str, float]:
    """Return the rates without (`free`) and with (`limited`) a per-key limit, and their ratio (`share`)."""
    free, limited = app.tasks["bench.free"], app.tasks["bench.limited"]
    measure_rate(free), measure_rate(limited)
    rates_by_round = [(measure_rate(free), measure_rate(limited)) for _ in range(rounds)]
    return {
        "free": statistics.median(free_rate for free_rate, _ in rates_by_round),
        "limited": statistics.median(limited_rate for _, limited_rate in rates_by_round),
        "share": statistics.median(limited_rate / free_rate for free_rate, limited_rate in rates_by_round),
    }


def main(rounds: int) -> None:
    """Print all figures."""
    with (
        scratch_directory() as scratch,
        running_redis_and_worker(scratch) as app,
    ):
        throughput = measure_limits(app, rounds)
        print(
            f"With a per-key concurrency limit, end-to-end throughput is {throughput['limited']:,.0f} tasks per "
            f"second, which is {throughput['share']:.0%} of the {throughput['free']:,.0f} without a limit."
        )
        free, limited, write, write_many = (
            app.tasks[f"bench.{each}"] for each in ("free", "limited", "write", "write_many")
        )
        costs = [statistics.median(cost_ms(each) for _ in range(rounds)) for each in (free, write_many)]
        print(f"CPU time: {costs[0]:.2f} ms per task, {costs[1]:.2f} ms per call in batches of 100")
        rates = [statistics.median(measure_rate(each) for _ in range(rounds)) for each in (write, write_many)]
        print(f"5 ms of work per task: {rates[0]:,.0f} tasks per second")
        print(f"5 ms of work per batch of 100: {rates[1]:,.0f} calls per second")
        for _ in range(BACKLOG):
            limited.delay("big")
        waits = []
        for number in range(20):
            started = time.perf_counter()
            limited.delay(f"small {number}").get(timeout=300)
            waits.append(time.perf_counter() - started)
        backlog = app.celeriac.flow.store.permits.read_limit_usage(["bench/task/bench.limited=big"])[0].parked
        print(
            f"a task behind {backlog:,} of another key: {1000 * statistics.median(waits):.0f} ms, "
            f"at most {1000 * max(waits):.0f} ms"
        )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS)
