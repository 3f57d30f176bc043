"""Compares one Redis master with three, on six queues: `python -m benchmarks.tuned.cluster [ROUNDS] [TASKS]`.

Two cores cannot run three masters and enough workers to saturate them. The benchmark therefore measures CPU
time, to estimate the throughput that the busiest master would allow if every process had its own core.
"""

import statistics
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.processes import cpu_time_s, scratch_directory
from benchmarks.tuned.depths import system_under_test
from benchmarks.tuned.runner import BenchmarkRunner
from servers.redis_cluster import running_cluster
from servers.redis_server import running_redis

ROUNDS, TASKS = 3, 30_000
# Two queues for each of the three masters.
QUEUES = ("blue", "green", "red", "amber", "black", "pink")
PLAN = """\
[celeriac]
name = "bench"
broker = "{broker}"
state = "sqlite:///records.db"
{queues}
[pools.solo]
queues = {names}
prefetch = 100
executor = "solo"
replicas = 2
"""


class RedisServers(NamedTuple):
    """The broker URL and each master's process ID."""

    url: str
    process_ids: Sequence[int]


@contextmanager
def _one_server(directory: Path) -> Iterator[RedisServers]:
    with running_redis(directory) as redis:
        yield RedisServers(redis.url, [redis.pid])


@contextmanager
def _cluster_masters(directory: Path, masters: int) -> Iterator[RedisServers]:
    with running_cluster(directory, masters, options=("--appendonly", "no")) as cluster:
        yield RedisServers(cluster.url, [node.pid for node in cluster.nodes])


# Maps each layout's name to a function that runs it in a directory.
LAYOUTS = {
    "one server": _one_server,
    "a cluster of one master": lambda directory: _cluster_masters(directory, 1),
    "a cluster of three": lambda directory: _cluster_masters(directory, 3),
}


def measure_drain_rate(layout: str, directory: Path, tasks: int, *, stored: bool) -> dict[str, float]:
    """Fill six queues and drain them with two workers.

    Returns:
        `drain`: tasks per second.
        `sender`, `worker`, `masters` and `busiest` (the busiest master): CPU time per task in µs.
        `allows`: the tasks per second that the busiest master could serve.

    Raises:
        TimeoutError, RuntimeError: If a task does not run exactly once.
    """
    (directory / "servers").mkdir(parents=True)
    with LAYOUTS[layout](directory / "servers") as servers:
        system, plan = system_under_test(), directory / "celeriac.toml"
        queues = "".join(f"[queues.{name}]\n" for name in QUEUES)
        plan.write_text(PLAN.format(broker=servers.url, queues=queues, names=list(QUEUES)))
        environ = {
            "BENCH_PLAN": str(plan),
            "CELERIAC_PLAN": str(plan),
            "BENCH_STORED": "1" if stored else "0",
            "BENCH_TICKS": str(directory / "ticks"),
            "CELERY_LOGLEVEL": "WARNING",
        }
        runner = BenchmarkRunner(system, directory, environ)
        before = _cpu_s_by_master(servers)
        sent = runner.send("over_queues", tasks)
        filled = _cpu_s_by_master(servers)
        with runner.workers(system.workers) as process_ids:
            # Exclude worker startup.
            start_progress, cpu_at_start = runner.wait(tasks // 10), _cpu_s_by_master(servers)
            worker_cpu_s = cpu_time_s(process_ids)
            progress = runner.wait()
            worker_cpu_s, ended = cpu_time_s(process_ids) - worker_cpu_s, _cpu_s_by_master(servers)
        runner.check()
    drained = progress.finished - start_progress.finished
    # Each master's CPU time per task covers the enqueue, the delivery and the acknowledgement.
    per_master_s = [
        (cpu_s[1] - cpu_s[0]) / tasks + (cpu_s[3] - cpu_s[2]) / drained
        for cpu_s in zip(before, filled, cpu_at_start, ended, strict=True)
    ]
    return {
        "drain": drained / (progress.last - start_progress.last),
        "sender": sent["processor_s"] / tasks * 1e6,
        "worker": worker_cpu_s / drained * 1e6,
        "masters": sum(per_master_s) * 1e6,
        "busiest": max(per_master_s) * 1e6,
        "allows": 1 / max(per_master_s),
    }


def _cpu_s_by_master(servers: RedisServers) -> list[float]:
    return [cpu_time_s([each]) for each in servers.process_ids]


def main(rounds: int, tasks: int) -> None:
    """Measure the layouts in turn, with results ignored and stored, and print the medians."""
    variants = [(layout, stored) for stored in (False, True) for layout in LAYOUTS]
    measurements: dict[tuple[str, bool], list[dict[str, float]]] = {variant: [] for variant in variants}
    with scratch_directory() as scratch:
        for number in range(rounds):
            for index, (layout, stored) in enumerate(variants):
                directory = scratch / f"{number}-{index}"
                measurements[layout, stored].append(
                    measure_drain_rate(layout, directory, tasks, stored=stored)
                )
    print("CPU time is in µs per task, and rates are in tasks per second.")
    for (layout, stored), samples in measurements.items():
        medians = {figure: statistics.median(sample[figure] for sample in samples) for figure in samples[0]}
        summary = ", ".join(f"{name} {figure:,.0f}" for name, figure in medians.items())
        print(f"{layout}, results {'stored' if stored else 'ignored'}: {summary}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, int(sys.argv[2]) if len(sys.argv) > 2 else TASKS)
