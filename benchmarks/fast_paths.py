"""Measures what each fast path gains: `python -m benchmarks.fast_paths [ROUNDS [NAME...]]`.

One system runs with all fast paths, and one for each path runs without it. They take short turns, so that changes in
the machine's speed affect all of them. The figure is the additional CPU time of the sender, the workers and Redis
without the path, which approximates the gain in throughput when the cores are busy.
"""

from __future__ import annotations

import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import SYSTEMS, running_system
from benchmarks.defaults.workloads import WORKLOADS
from celeriac.compat.source_digests import VARIABLE
from celeriac.doctor.fast_paths import MODULES

ROUNDS = 7
SCALE = 0.1
_ALL_ENABLED = ""


def main(rounds: int, paths: Sequence[str]) -> None:
    """Print the median of each round's additional CPU time, by fast path and workload."""
    on_redis = next(system for system in SYSTEMS if system.key == "redis")
    cpu_us: dict[tuple[str, str], list[float]] = defaultdict(list)
    with SharedServers() as servers:
        systems = {
            path: servers.enter_context(running_system(on_redis, servers, **{VARIABLE: path}))
            for path in (_ALL_ENABLED, *paths)
        }
        for _ in range(rounds):
            for workload in WORKLOADS:
                for path, run_workload in systems.items():
                    figures = run_workload(workload, SCALE)
                    assert figures is not None
                    cpu_us[path, workload].append(
                        figures["sender_us"] + figures["worker_us"] + figures["server_us"]
                    )
    print(f"| Disabled | {' | '.join(workload.heading for workload in WORKLOADS.values())} |")
    print(f"|---|{'---:|' * len(WORKLOADS)}")
    baselines = (f"{statistics.median(cpu_us[_ALL_ENABLED, workload]):,.0f} µs" for workload in WORKLOADS)
    print(f"| nothing | {' | '.join(baselines)} |")
    for path in paths:
        gains = (
            _median_gain(cpu_us[path, workload], cpu_us[_ALL_ENABLED, workload]) for workload in WORKLOADS
        )
        print(f"| `{path}` | {' | '.join(f'{gain:+.0%}' for gain in gains)} |")


def _median_gain(disabled_us: Sequence[float], enabled_us: Sequence[float]) -> float:
    return statistics.median(slow / fast for slow, fast in zip(disabled_us, enabled_us, strict=True)) - 1


if __name__ == "__main__":
    # These workloads do not use RabbitMQ.
    main(
        int(sys.argv[1]) if sys.argv[1:] else ROUNDS,
        sys.argv[2:] or [name for name in MODULES if name != "amqp"],
    )
