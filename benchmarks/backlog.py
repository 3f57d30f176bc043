"""Measures how fast default workers drain a backlog: `python -m benchmarks.backlog [ROUNDS [SYSTEM...]]`.

The workers are suspended while the `delay` workload is sent. Timing starts when they resume.
"""

from __future__ import annotations

import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence

from benchmarks.defaults.servers import SharedServers
from benchmarks.defaults.systems import SYSTEMS, baseline_of, measure_supported_workloads

ROUNDS = 3
KEYS = ("rabbitmq", "celery-rabbitmq", "celery-quorum")


def main(rounds: int, keys: Sequence[str]) -> None:
    """Print the median rate of each system, and the median of each round's ratio to its baseline if that has run."""
    rates: dict[str, list[float]] = defaultdict(list)
    with SharedServers() as servers:
        for _ in range(rounds):
            for system in (system for system in SYSTEMS if system.key in keys):
                figures = measure_supported_workloads(system, servers, ["backlog"], 1.0)["backlog"]
                rates[system.name].append(figures["rate"])
    print("| Default settings | Backlog, tasks per second |\n|---|---:|")
    for name, own in rates.items():
        ratios = [rate / base for rate, base in zip(own, rates.get(baseline_of(name), ()), strict=False)]
        ratio = f" ({statistics.median(ratios):.1f}×)" if ratios else ""
        print(f"| {name} | {statistics.median(own):,.0f}{ratio} |")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else ROUNDS, sys.argv[2:] or KEYS)
