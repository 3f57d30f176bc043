"""Charts and per-task statistics."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from celeriac.console.charts import activity_charts
from celeriac.console.context import ConsoleContext, ReadResult
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.doctor.advice import read_pool_advice
from celeriac.errors import ConsoleError
from celeriac.history.sizing import PoolAdvice
from celeriac.message.user_data import Public
from celeriac.observe.task_stats import TaskStats, compute_task_statistics
from celeriac.records.stats import PERIODS
from celeriac.records.tally import AttemptTotals

#: The statistics of the last hour, with charts of the last 15 minutes.
_LIVE = "live"
_TTL_S, _STALE_S = 3.0, 20.0


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """One value per interval. None means that nothing was measured.

    Attributes:
        at: The start of each interval, in epoch seconds.
        depth: The highest number of ready tasks. For a task, this counts all tasks in the queues that it ran on.
    """

    interval_s: int
    at: tuple[int, ...]
    succeeded: tuple[int, ...]
    failed: tuple[int, ...]
    retried: tuple[int, ...]
    depth: tuple[int | None, ...]
    wait_p50_s: tuple[float | None, ...]
    wait_p95_s: tuple[float | None, ...]
    run_p50_s: tuple[float | None, ...]
    run_p95_s: tuple[float | None, ...]


class Metrics(msgspec.Struct, frozen=True, kw_only=True):
    """The charts and statistics for a period, optionally limited to one queue or task."""

    period: Public[str]
    series: Series
    queues: Public[tuple[str, ...]]
    tasks: tuple[TaskStats, ...]
    pools: tuple[PoolAdvice, ...]


def show_metrics(context: ConsoleContext, request: PageRequest) -> PageContent:
    """Show the charts and statistics."""
    selected = request.query.get("period") or "hour"
    name = "hour" if selected == _LIVE else selected
    if name not in PERIODS:
        raise ConsoleError(
            "CONSOLE-050", f'Unknown period "{name}".', known=[_LIVE, *PERIODS], fix="use one of these"
        )
    period, task, queue = PERIODS[name], request.query.get("task") or None, request.query.get("queue") or None

    def read_queues_task_stats_and_pool_advice() -> tuple[list[str], list[TaskStats], list[PoolAdvice]]:
        totals = context.stats.stats_by_queue(period)
        return (
            sorted({*context.plan.queues, *(row.queue for row in totals if row.queue)}),
            compute_task_statistics(context.stats.totals_by_task(period, task=task, queue=queue)),
            read_pool_advice(context.plan, context.app, context.stats, period),
        )

    queues, tasks, pools = context.cached_read(
        ("stats", name, task, queue), read_queues_task_stats_and_pool_advice, ttl_s=_TTL_S, stale_s=_STALE_S
    ).value_or_raise()
    values = read_chart_series(context, name, task, queue).value_or_raise()
    filters = {key: value for key, value in (("task", task), ("queue", queue)) if value}
    return PageContent(
        Metrics(period=name, series=values, queues=tuple(queues), tasks=tuple(tasks), pools=tuple(pools)),
        {
            "filters": filters,
            "periods": [_LIVE, *PERIODS],
            "selected": selected,
            "charts": list(activity_charts(context, filters).values())
            if selected == _LIVE
            else chart_definitions(values, filters),
        },
    )


def read_chart_series(
    context: ConsoleContext, name: str, task: str | None = None, queue: str | None = None
) -> ReadResult[Series]:
    """Return the chart data for a period."""
    period = PERIODS[name]

    def build_series_from_stats() -> Series:
        stats = context.stats
        rows = (
            stats.stats_by_task(period, task=task, queue=queue)
            if task
            else stats.stats_by_queue(period, queue=queue)
        )
        by_start: defaultdict[int, AttemptTotals] = defaultdict(AttemptTotals)
        for row in rows:
            by_start[row.at].merge(row.tally)
        depths = stats.peak_queue_depths(
            period, [queue] if queue else sorted({row.queue for row in rows}) if task else None
        )
        starts = tuple(period.interval_start_times(time.time()))
        tallies = [by_start[at] for at in starts]
        return Series(
            interval_s=period.interval_s,
            at=starts,
            succeeded=tuple(tally.succeeded for tally in tallies),
            failed=tuple(tally.failed for tally in tallies),
            retried=tuple(tally.retried for tally in tallies),
            depth=tuple(map(depths.get, starts)),
            wait_p50_s=tuple(tally.wait.percentile(50) for tally in tallies),
            wait_p95_s=tuple(tally.wait.percentile(95) for tally in tallies),
            run_p50_s=tuple(tally.run.percentile(50) for tally in tallies),
            run_p95_s=tuple(tally.run.percentile(95) for tally in tallies),
        )

    return context.cached_read(
        ("series", name, task, queue), build_series_from_stats, ttl_s=_TTL_S, stale_s=_STALE_S
    )


def chart_definitions(values: Series, filters: dict[str, str]) -> list[dict[str, Any]]:
    """Describe the charts for charts.js. A click opens the tasks that match `filters` in the clicked interval.

    The charts omit the current interval, whose counts are still growing and would look like a drop.
    """
    values = replace(
        values, **{name: column[:-1] for name, column in asdict(values).items() if name != "interval_s"}
    )
    unit = {60: "minute", 3600: "hour"}.get(values.interval_s, f"{values.interval_s // 60} minutes")
    common = {"at": values.at, "interval": values.interval_s}
    return [
        {
            **common,
            "title": f"Throughput per {unit}",
            "lines": [("succeeded", "good", values.succeeded)],
            "filters": {**filters, "state": "succeeded"},
        },
        {
            **common,
            "title": f"Failures per {unit}",
            "lines": [("failed", "bad", values.failed), ("retried", "late", values.retried)],
            "filters": {**filters, "errors": "true"},
        },
        {
            **common,
            "title": "Run time in seconds",
            "lines": [("p50", "link", values.run_p50_s), ("p95", "soft", values.run_p95_s)],
            "filters": filters,
        },
        {**common, "title": "Queue depth", "lines": [("ready", "link", values.depth)], "filters": filters},
        {
            **common,
            "title": "Wait time in seconds",
            "lines": [("p50", "link", values.wait_p50_s), ("p95", "soft", values.wait_p95_s)],
            "filters": filters,
        },
    ]


SECTION = ConsoleSection(
    [
        PageRoute(
            "/metrics",
            "metrics.html",
            show_metrics,
            "Time series, per-task statistics and recommended pool settings",
            Metrics,
            "/metrics",
            query={
                "period": '"hour" (the default), "day", "week", or "live" for charts of the last 15 minutes.',
                "task": "A task name.",
                "queue": "A queue name.",
            },
        )
    ]
)
