"""Per-task statistics, and the pool settings that they suggest."""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from celeriac.plan import Plan, Pool
from celeriac.plan.tables.queues import ProfileName
from celeriac.records.tally import AttemptTotals, Histogram

if TYPE_CHECKING:
    from celeriac.records.stats import StatsPeriod, StatsRow

MIB = 2**20
#: Above this, memory and not CPU limits how many tasks fit on a host.
_LARGE_BYTES = 512 * MIB
#: A task this short does not delay others, even if it only computes.
_SHORT_S = 0.05
#: Queues grow during bursts if slots are busier than this on average.
_TARGET_UTILIZATION = 0.7
_MAX_SLOTS_PER_CPU = 20
_MIN_GRACE_S = 10


class Percentiles(msgspec.Struct, frozen=True):
    """Durations in seconds. They are None if nothing was measured."""

    p50: float | None
    p95: float | None
    p99: float | None


class TaskStats(msgspec.Struct, frozen=True, kw_only=True):
    """The statistics of one task.

    Attributes:
        count: The number of attempts that ended.
        failure_rate: The fraction of attempts that failed, including those that were retried.
        cpu_s: The mean CPU time per attempt.
        peak_memory_bytes: The highest memory use of the process during an attempt.
    """

    task: str
    count: int
    succeeded: int
    failed: int
    retried: int
    failure_rate: float
    run_s: Percentiles
    wait_s: Percentiles
    cpu_s: float | None
    peak_memory_bytes: int | None


class PoolAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """Recommended settings for a pool. A value is None if the measurements that it needs are missing.

    Attributes:
        attempts: The number of attempts that the recommendation is based on.
        concurrency: The slots per worker.
        replicas: The number of such workers that the busiest interval needed.
        child_memory_bytes: A value for `max_memory_per_child`.
        worker_memory_bytes: A value for `resources.memory`.
        grace_s: A value for `grace` that lets the longest attempt finish.
    """

    pool: str
    attempts: int
    profile: ProfileName | None
    concurrency: int
    replicas: int
    child_memory_bytes: int | None
    worker_memory_bytes: int | None
    grace_s: int

    @property
    def toml(self) -> str:
        """The settings as a table of the plan."""
        name = self.pool if self.pool.replace("-", "_").isidentifier() else f'"{self.pool}"'
        lines = [f"[pools.{name}]", *([f'profile = "{self.profile}"'] if self.profile else [])]
        if self.child_memory_bytes is not None:
            lines.append('executor = "prefork"')
        lines += [
            f"concurrency = {self.concurrency}",
            f"replicas = {self.replicas}",
            f'grace = "{self.grace_s}s"',
        ]
        if self.child_memory_bytes is not None and self.worker_memory_bytes is not None:
            lines.append(f'max_memory_per_child = "{self.child_memory_bytes // MIB}MiB"')
            lines.append(f'resources = {{ memory = "{self.worker_memory_bytes // MIB}MiB" }}')
        return "\n".join(lines)


def compute_task_statistics(rows: Iterable[StatsRow]) -> list[TaskStats]:
    """Summarize each task, most frequent first."""
    tallies: defaultdict[str, AttemptTotals] = defaultdict(AttemptTotals)
    for row in rows:
        tallies[row.task].merge(row.tally)
    summaries = [
        TaskStats(
            task=task,
            count=totals.attempts,
            succeeded=totals.succeeded,
            failed=totals.failed,
            retried=totals.retried,
            failure_rate=(totals.failed + totals.retried) / totals.attempts,
            run_s=_histogram_percentiles(totals.run),
            wait_s=_histogram_percentiles(totals.wait),
            cpu_s=totals.cpu_s / totals.measured if totals.measured else None,
            peak_memory_bytes=totals.memory_bytes or None,
        )
        for task, totals in tallies.items()
    ]
    return sorted(summaries, key=lambda summary: (-summary.count, summary.task))


def recommend_settings_for_all_pools(
    plan: Plan, period: StatsPeriod, queue_rows: Iterable[StatsRow]
) -> list[PoolAdvice]:
    """Recommend settings for each pool whose queues had tasks. `queue_rows` comes from `StatsStore.stats_by_queue`."""
    rows, advice = list(queue_rows), []
    for name, pool in plan.pools.items():
        totals = AttemptTotals()
        busy_s: defaultdict[int, float] = defaultdict(float)
        for row in rows:
            if row.queue in pool.queues:
                totals.merge(row.tally)
                busy_s[row.at] += row.tally.run.total_s
        if totals.attempts:
            # A long attempt is counted in the interval where it ends, although it also ran in earlier ones.
            busy_slots = max(busy_s.values()) / max(period.interval_s, totals.run.max_s)
            advice.append(
                recommend_pool_settings(name, totals, cpus=_pool_cpu_limit(pool), busy_slots=busy_slots)
            )
    return advice


def recommend_pool_settings(
    pool: str, totals: AttemptTotals, *, cpus: int | None = None, busy_slots: float | None = None
) -> PoolAdvice:
    """Recommend settings for a pool that runs these attempts.

    Args:
        pool: The pool's name.
        totals: The measured attempts.
        cpus: The CPUs available to one worker. Defaults to those of this host.
        busy_slots: The average number of running tasks at peak load. Without it, a worker is sized to fill its CPUs.
    """
    cpus = cpus or os.cpu_count() or 1
    share = totals.cpu_share
    profile: ProfileName | None
    if totals.memory_bytes > _LARGE_BYTES:
        profile, capacity = "ram", 1
    elif share is not None and share >= 0.5 and totals.active_s / totals.measured >= _SHORT_S:
        profile, capacity = "cpu", cpus
    else:
        profile = None if share is None else "io"
        capacity = math.ceil(cpus / max(share or 0.0, 1 / _MAX_SLOTS_PER_CPU))
    needed = capacity if busy_slots is None else slots_needed_for_load(busy_slots)
    # Even an idle pool gets one slot per CPU, so that one slow task does not block it.
    slots = min(max(needed, cpus), capacity)
    return PoolAdvice(
        pool=pool,
        attempts=totals.attempts,
        profile=profile,
        concurrency=slots,
        replicas=math.ceil(needed / slots),
        child_memory_bytes=_round_up_memory(2 * totals.memory_bytes),
        worker_memory_bytes=_round_up_memory(max(1.25 * slots, slots + 1) * totals.memory_bytes),
        grace_s=max(math.ceil(1.5 * totals.run.max_s / 5) * 5, _MIN_GRACE_S),
    )


def slots_needed_for_load(busy_slots: float) -> int:
    """Return the slots needed for this average number of running tasks, which is the rate times the run time."""
    return max(math.ceil(busy_slots / _TARGET_UTILIZATION), 1)


def _histogram_percentiles(histogram: Histogram) -> Percentiles:
    return Percentiles(*(histogram.percentile(percent) for percent in (50, 95, 99)))


def _pool_cpu_limit(pool: Pool) -> int | None:
    limit = pool.resources.cpu if pool.resources else None
    if limit is None:
        return None
    return math.ceil(float(limit.removesuffix("m")) / (1000 if limit.endswith("m") else 1))


def _round_up_memory(size_bytes: float) -> int | None:
    return math.ceil(size_bytes / (64 * MIB)) * 64 * MIB or None
