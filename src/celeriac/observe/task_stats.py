"""The statistics of each task, as `celeriac stats` and the console show them."""

from collections import defaultdict
from collections.abc import Iterable

import msgspec

from celeriac.message.user_data import Public
from celeriac.records.tally import AttemptTotals, Histogram
lazy from celeriac.records.stats import StatsRow


class Percentiles(msgspec.Struct, frozen=True):
    """Durations in seconds. They are None if nothing was measured."""

    p50: float | None
    p95: float | None
    p99: float | None


class TaskStats(msgspec.Struct, frozen=True, kw_only=True):
    """The statistics of one task.

    Attributes:
        count: The number of attempts that ended.
        crashed: The attempts that were killed, and whose message was delivered again.
        failure_rate: The fraction of attempts that failed, were retried or crashed.
        cpu_s: The mean CPU time per attempt.
        peak_memory_bytes: The most memory that a process needed for an attempt, without what earlier tasks left in it.
    """

    task: Public[str]
    count: int
    succeeded: int
    failed: int
    retried: int
    crashed: int
    failure_rate: float
    run_s: Percentiles
    wait_s: Percentiles
    cpu_s: float | None
    peak_memory_bytes: int | None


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
            retried=totals.retried - totals.crashed,
            crashed=totals.crashed,
            failure_rate=(totals.failed + totals.retried) / totals.attempts,
            run_s=_histogram_percentiles(totals.run),
            wait_s=_histogram_percentiles(totals.wait),
            cpu_s=totals.cpu_s / totals.measured if totals.measured else None,
            peak_memory_bytes=totals.memory_bytes or None,
        )
        for task, totals in tallies.items()
    ]
    return sorted(summaries, key=lambda summary: (-summary.count, summary.task))


def _histogram_percentiles(histogram: Histogram) -> Percentiles:
    return Percentiles(*(histogram.percentile(percent) for percent in (50, 95, 99)))
