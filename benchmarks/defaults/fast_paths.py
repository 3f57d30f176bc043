"""Measures what each fast path gains: `python -m benchmarks.defaults.fast_paths [ROUNDS [NAME...]]`.

One system runs with all fast paths, and one for each path runs without it. They take short turns, so that changes in
the machine's speed affect all of them. `amqp` is measured on RabbitMQ, also with a backlog, `follow-ups` on
PostgreSQL, and the others on Redis.
"""

from __future__ import annotations

import random
import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import SYSTEMS, Figures, running_system
from benchmarks.defaults.workloads import ALL_WORKLOADS, WORKLOADS
from celeriac.compat.source_digests import VARIABLE
from celeriac.doctor.readings.fast_paths import MODULES

ROUNDS = 7
SCALE = 0.25
_ALL_ENABLED = ""


def print_gains(system_key: str, paths: Sequence[str], workloads: Sequence[str], rounds: int) -> None:
    """Print a row for each path: the medians of its gain in throughput, and of the extra CPU time without it."""
    system = next(system for system in SYSTEMS if system.key == system_key)
    measured: dict[tuple[str, str], list[Figures]] = defaultdict(list)
    print(f"| Fast path | {' | '.join(ALL_WORKLOADS[name].heading for name in workloads)} |")
    print(f"|---|{'---:|' * len(workloads)}")
    with SharedServers() as servers:
        systems = {
            path: servers.enter_context(running_system(system, servers, **{VARIABLE: path}))
            for path in (_ALL_ENABLED, *paths)
        }
        for _ in range(rounds):
            for workload in workloads:
                for path, run_workload in random.sample(list(systems.items()), len(systems)):
                    figures = run_workload(workload, 1.0 if workload == "get" else SCALE)
                    assert figures is not None
                    measured[path, workload].append(figures)
    for path in paths:
        gains = (_describe_gain(measured[path, name], measured[_ALL_ENABLED, name]) for name in workloads)
        print(f"| `{path}` | {' | '.join(gains)} |", flush=True)


def _describe_gain(disabled: Sequence[Figures], enabled: Sequence[Figures]) -> str:
    pairs = list(zip(disabled, enabled, strict=True))
    throughput = statistics.median(fast["rate"] / slow["rate"] for slow, fast in pairs)
    cpu = statistics.median(_cpu_us(slow) / _cpu_us(fast) for slow, fast in pairs)
    return f"{throughput - 1:+.0%} ({cpu - 1:+.0%})"


def _cpu_us(figures: Figures) -> float:
    return figures["sender_us"] + figures["worker_us"] + figures["server_us"]


def main(rounds: int, paths: Sequence[str]) -> None:
    """Print a table for each broker."""
    if on_redis := [path for path in paths if path not in ("amqp", "follow-ups")]:
        print_gains("redis", on_redis, list(WORKLOADS), rounds)
    if "follow-ups" in paths:
        print_gains("postgres", ["follow-ups"], ["chain", "retry"], rounds)
    if "amqp" in paths:
        print_gains("rabbitmq", ["amqp"], [*WORKLOADS, "backlog"], rounds)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else ROUNDS, sys.argv[2:] or list(MODULES))
