"""Compares Celeriac with stock Celery on RabbitMQ: `python -m benchmarks.rabbitmq [ROUNDS [SCALE]]`.

The systems take turns. Both store results in Redis, use publisher confirms and prefetch 100 messages per
slot. Celeriac is measured on its default quorum queue and on a classic queue, which is stock Celery's
default.
"""

from __future__ import annotations

import statistics
import sys
from pathlib import Path
from typing import NamedTuple

from tests.servers.rabbitmq_server import Node, running_node
from tests.servers.redis_server import running_redis

from benchmarks.processes import cpu_time_s, scratch_directory
from benchmarks.runner import Runner
from benchmarks.systems import STOCK, SYSTEMS, System, environ_of

ROUNDS = 3
_NAMES = ("Celery, prefork 2", "Celery, solo × 2", "Celeriac, solo × 2", "Celeriac, processes 2")
_RATES = ("bulk_enqueue", "drain", "end_to_end")
# The components whose CPU time per task is reported, in µs.
_SHARES = ("sender", "workers", "rabbitmq", "redis")


class Arm(NamedTuple):
    """A combination of a system and a queue type."""

    system: System
    queue: str

    @property
    def name(self) -> str:
        return f"{self.system.name}, {self.queue} queue"


def arms() -> list[Arm]:
    """Return the combinations to compare, starting with stock Celery's prefork."""
    systems = [system for system in SYSTEMS if system.name in _NAMES]
    return [
        Arm(system, queue)
        for system in systems
        for queue in (("quorum", "classic") if system.is_ours else ("classic",))
    ]


def measure(arm: Arm, folder: Path, node: Node, scale: float = 1.0) -> dict[str, float]:
    """Return rates in tasks per second and CPU times in µs per task, with results stored.

    Raises:
        TimeoutError, RuntimeError: If a task does not run exactly once.
    """
    system, count = arm.system, int(arm.system.tasks * scale)
    for each in ("redis", "bench"):
        (folder / each).mkdir(parents=True)
    with running_redis(folder / "redis") as redis:
        broker = node.server.new_vhost()
        environ = environ_of(
            system, folder / "bench", redis, stored=True, broker=broker, queue=f'type = "{arm.queue}"'
        )
        runner = Runner(system, folder / "bench", environ)
        sent = runner.send("in_bulk", count)
        figures = {"bulk_enqueue": count / (sent["ended"] - sent["started"])}
        with runner.workers(system.workers) as workers:
            tally = runner.wait()
            figures["drain"] = (runner.sent - 1) / (tally.last - tally.first)
            watched = workers, [node.process.pid], [redis.pid]
            before = [cpu_time_s(each) for each in watched]
            sent = runner.send("in_bulk", count)
            figures["end_to_end"] = count / (runner.wait().last - sent["started"])
            used = [cpu_time_s(each) - was for each, was in zip(watched, before, strict=True)]
            figures |= {
                name: it / count * 1e6 for name, it in zip(_SHARES, [sent["processor_s"], *used], strict=True)
            }
        runner.check()
    return figures


def main(rounds: int, scale: float) -> None:
    """Print a table of medians, with each rate's ratio to stock Celery's prefork."""
    taken: dict[str, list[dict[str, float]]] = {arm.name: [] for arm in arms()}
    with scratch_directory() as scratch:
        folder = scratch
        (folder / "rabbitmq").mkdir()
        with running_node(folder / "rabbitmq", management=True) as node:
            for number in range(rounds):
                for place, arm in enumerate(arms()):
                    figures = measure(arm, folder / f"{number}-{place}", node, scale)
                    taken[arm.name].append(figures)
                    print(number + 1, arm.name, {name: round(it) for name, it in figures.items()}, flush=True)
    medians = {
        name: {figure: statistics.median(each[figure] for each in some) for figure in some[0]}
        for name, some in taken.items()
    }
    stock = next(it for name, it in medians.items() if name.startswith(STOCK.name))
    print(f"| | {' | '.join(name.replace('_', ' ') for name in (*_RATES, *_SHARES))} |")
    print(f"|---|{'---:|' * len((*_RATES, *_SHARES))}")
    for name, it in medians.items():
        rates = [f"{it[rate]:,.0f} ({it[rate] / stock[rate]:.1f}×)" for rate in _RATES]
        print(f"| {name} | {' | '.join([*rates, *(f'{it[share]:,.0f}' for share in _SHARES)])} |")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, float(sys.argv[2]) if len(sys.argv) > 2 else 1.0)
