"""Compares one Redis master with three, on six queues: `python -m benchmarks.cluster [ROUNDS] [TASKS]`.

Two cores cannot run three masters and enough workers to saturate them. The benchmark therefore measures CPU
time, to estimate the throughput that the busiest master would allow if every process had its own core.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.servers.redis_cluster import running_cluster
from tests.servers.redis_server import running_redis

from benchmarks.depths import measured
from benchmarks.processes import cpu_time_s, scratch_directory
from benchmarks.runner import Runner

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


class Servers(NamedTuple):
    """The broker URL and each master's process ID."""

    url: str
    process_ids: Sequence[int]


@contextmanager
def _one_server(folder: Path) -> Iterator[Servers]:
    with running_redis(folder) as redis:
        yield Servers(redis.url, [redis.pid])


@contextmanager
def _masters(folder: Path, masters: int) -> Iterator[Servers]:
    with running_cluster(folder, masters, options=("--appendonly", "no")) as cluster:
        yield Servers(cluster.url, [node.pid for node in cluster.nodes])


# Maps each layout's name to a function that runs it in a directory.
LAYOUTS = {
    "one server": _one_server,
    "a cluster of one master": lambda folder: _masters(folder, 1),
    "a cluster of three": lambda folder: _masters(folder, 3),
}


def measure(layout: str, folder: Path, tasks: int, *, stored: bool) -> dict[str, float]:
    """Fill six queues and drain them with two workers.

    Returns:
        `drain`: tasks per second.
        `sender`, `worker`, `masters` and `busiest` (the busiest master): CPU time per task in µs.
        `allows`: the tasks per second that the busiest master could serve.

    Raises:
        TimeoutError, RuntimeError: If a task does not run exactly once.
    """
    (folder / "servers").mkdir(parents=True)
    with LAYOUTS[layout](folder / "servers") as servers:
        system, plan = measured(), folder / "celeriac.toml"
        queues = "".join(f"[queues.{name}]\n" for name in QUEUES)
        plan.write_text(PLAN.format(broker=servers.url, queues=queues, names=list(QUEUES)))
        environ = {
            "BENCH_PLAN": str(plan),
            "CELERIAC_PLAN": str(plan),
            "BENCH_STORED": "1" if stored else "0",
            "BENCH_TICKS": str(folder / "ticks"),
            "CELERY_LOGLEVEL": "WARNING",
        }
        runner = Runner(system, folder, environ)
        before = _each(servers)
        sent = runner.send("over_queues", tasks)
        filled = _each(servers)
        with runner.workers(system.workers) as process_ids:
            # Exclude worker startup.
            begun, began = runner.wait(tasks // 10), _each(servers)
            worked = cpu_time_s(process_ids)
            tally = runner.wait()
            worked, ended = cpu_time_s(process_ids) - worked, _each(servers)
        runner.check()
    drained = tally.finished - begun.finished
    # Each master's CPU time per task covers the enqueue, the delivery and the acknowledgement.
    each = [
        (it[1] - it[0]) / tasks + (it[3] - it[2]) / drained
        for it in zip(before, filled, began, ended, strict=True)
    ]
    return {
        "drain": drained / (tally.last - begun.last),
        "sender": sent["processor_s"] / tasks * 1e6,
        "worker": worked / drained * 1e6,
        "masters": sum(each) * 1e6,
        "busiest": max(each) * 1e6,
        "allows": 1 / max(each),
    }


def _each(servers: Servers) -> list[float]:
    return [cpu_time_s([each]) for each in servers.process_ids]


def main(rounds: int, tasks: int) -> None:
    """Measure the layouts in turn, with results ignored and stored, and print the medians."""
    ways = [(layout, stored) for stored in (False, True) for layout in LAYOUTS]
    taken: dict[tuple[str, bool], list[dict[str, float]]] = {way: [] for way in ways}
    with scratch_directory() as scratch:
        for number in range(rounds):
            for place, (layout, stored) in enumerate(ways):
                folder = scratch / f"{number}-{place}"
                taken[layout, stored].append(measure(layout, folder, tasks, stored=stored))
    print("µs of processor time a task; tasks a second")
    for (layout, stored), some in taken.items():
        medians = {figure: statistics.median(each[figure] for each in some) for figure in some[0]}
        told = ", ".join(f"{name} {figure:,.0f}" for name, figure in medians.items())
        print(f"{layout}, results {'stored' if stored else 'ignored'}: {told}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, int(sys.argv[2]) if len(sys.argv) > 2 else TASKS)
