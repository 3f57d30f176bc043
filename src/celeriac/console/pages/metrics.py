"""Charts and per-task statistics."""

import time
from collections import defaultdict

import msgspec

from celeriac.console.charts import Chart, Marks, activity_charts, find_deploys, split_chart
from celeriac.console.context import ConsoleContext, ReadResult
from celeriac.console.page import ConsoleSection, PageContent, PageRequest, PageRoute
from celeriac.doctor.advice import read_pool_advice
from celeriac.errors import ConsoleError
from celeriac.message.user_data import Public
from celeriac.observe.sizing import PoolAdvice
from celeriac.observe.task_stats import TaskStats, compute_task_statistics
from celeriac.records.activity import group_by
from celeriac.records.stats import PERIODS, StatsPeriod, StatsRow
from celeriac.records.tally import AttemptTotals

#: The statistics of the last hour, with charts of the last 15 minutes.
_LIVE = "live"
_DEPTH = "Queue depth"
_TTL_S, _STALE_S = 3.0, 20.0
_SPLITS = ("", "task", "queue")


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """One value per interval. None means that nothing was measured.

    Attributes:
        at: The start of each interval, in epoch seconds. The last one is still in progress.
        depth: The highest number of ready tasks. For a task, this counts all tasks in the queues that it ran on.
        deploys: The intervals in which another release began to run tasks, each with its name.
    """

    interval_s: int
    at: tuple[int, ...]
    succeeded: tuple[int, ...]
    failed: tuple[int, ...]
    retried: tuple[int, ...]
    crashed: tuple[int, ...]
    depth: tuple[int | None, ...]
    wait_p50_s: tuple[float | None, ...]
    wait_p95_s: tuple[float | None, ...]
    run_p50_s: tuple[float | None, ...]
    run_p95_s: tuple[float | None, ...]
    deploys: Public[Marks] = ()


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
    if (split := request.query.get("split", "")) not in _SPLITS:
        raise ConsoleError(
            "CONSOLE-063", f'Unknown split "{split}".', known=_SPLITS[1:], fix="use one of these"
        )

    def read_queues_task_stats_and_pool_advice() -> tuple[
        list[str], list[str], list[TaskStats], list[PoolAdvice]
    ]:
        totals, rows = context.stats.stats_by_queue(period), context.stats.totals_by_task(period, task=task)
        return (
            sorted({*context.plan.queues, *(row.queue for row in totals if row.queue)}),
            sorted({row.queue for row in rows if row.queue}),
            compute_task_statistics(row for row in rows if queue in (None, row.queue)),
            read_pool_advice(context.system, context.stats, period),
        )

    queues, own_queues, tasks, pools = context.cached_read(
        ("stats", name, task, queue), read_queues_task_stats_and_pool_advice, ttl_s=_TTL_S, stale_s=_STALE_S
    ).value_or_raise()
    values = read_chart_series(context, name, task, queue).value_or_raise()
    filters = {key: value for key, value in (("task", task), ("queue", queue)) if value}
    if selected == _LIVE:
        charts = list(activity_charts(context, filters, split=split).values())
    else:
        charts = (
            _read_split_charts(context, period, filters, split)
            if split
            else chart_definitions(values, filters)
        )
    return PageContent(
        Metrics(period=name, series=values, queues=tuple(queues), tasks=tuple(tasks), pools=tuple(pools)),
        {
            "filters": filters,
            "periods": [_LIVE, *PERIODS],
            "selected": selected,
            "split": split,
            "queues": own_queues if task else queues,
            "charts": charts,
        },
    )


def read_chart_series(
    context: ConsoleContext, name: str, task: str | None = None, queue: str | None = None
) -> ReadResult[Series]:
    """Return the chart data for a period."""
    return context.cached_read(
        ("series", name, task, queue),
        lambda: _read_series(context, PERIODS[name], task, queue)[0],
        ttl_s=_TTL_S,
        stale_s=_STALE_S,
    )


def _read_series(
    context: ConsoleContext, period: StatsPeriod, task: str | None, queue: str | None, split: str = ""
) -> tuple[Series, dict[str, Series]]:
    """Return the series of all matching attempts, and with `split` that of each task or queue."""
    stats, starts = context.stats, tuple(period.interval_start_times(time.time()))
    totals = stats.stats_by_queue(period)
    deploys = find_deploys((row.at, row.queue, name) for row in totals for name in row.tally.releases)

    def build(rows: list[StatsRow], queues: list[str] | None) -> Series:
        by_start: defaultdict[int, AttemptTotals] = defaultdict(AttemptTotals)
        for row in rows:
            by_start[row.at].merge(row.tally)
        depths = {} if queues == [] else stats.peak_queue_depths(period, queues)
        tallies = [by_start[at] for at in starts]
        return Series(
            interval_s=period.interval_s,
            at=starts,
            succeeded=tuple(tally.succeeded for tally in tallies),
            failed=tuple(tally.failed for tally in tallies),
            retried=tuple(tally.retried - tally.crashed for tally in tallies),
            crashed=tuple(tally.crashed for tally in tallies),
            depth=tuple(map(depths.get, starts)),
            wait_p50_s=tuple(tally.wait.percentile(50) for tally in tallies),
            wait_p95_s=tuple(tally.wait.percentile(95) for tally in tallies),
            run_p50_s=tuple(tally.run.percentile(50) for tally in tallies),
            run_p95_s=tuple(tally.run.percentile(95) for tally in tallies),
            deploys=deploys,
        )

    if task or split == "task":
        rows = stats.stats_by_task(period, task=task, queue=queue)
    else:
        rows = [row for row in totals if queue in (None, row.queue)]
    queues = [queue] if queue else sorted({row.queue for row in rows}) if task else None
    if split == "task":  # Depths are known only by queue.
        parts = {name: build(part, []) for name, part in group_by(rows, lambda row: row.task).items()}
    else:
        # A queue without workers has a depth, but no attempts.
        groups = group_by(rows, lambda row: row.queue)
        names = {*groups, *(context.plan.queues if queues is None else queues)} if split else ()
        parts = {name: build(groups[name], [name]) for name in names}
    return build(rows, queues), parts


def _read_split_charts(
    context: ConsoleContext, period: StatsPeriod, filters: dict[str, str], split: str
) -> list[Chart]:
    def read_charts() -> list[Chart]:
        whole, series = _read_series(context, period, filters.get("task"), filters.get("queue"), split)
        parts = {name: chart_definitions(values, filters) for name, values in series.items()}
        return [
            split_chart(chart, {name: part[index] for name, part in parts.items()})
            for index, chart in enumerate(chart_definitions(whole, filters))
        ]

    key = ("split", period, split, *filters.items())
    return context.cached_read(key, read_charts, ttl_s=_STALE_S, stale_s=3 * _STALE_S).value_or_raise()


def chart_definitions(values: Series, filters: dict[str, str]) -> list[Chart]:
    """Describe the charts for charts.js. A click opens the tasks that match `filters` in the clicked interval."""
    unit = {60: "minute", 3600: "hour"}.get(values.interval_s, f"{values.interval_s // 60} minutes")
    common = {"at": values.at, "interval": values.interval_s, "unit": "", "marks": values.deploys}
    failures = [("failed", "bad", values.failed), ("retried", "late", values.retried)]
    if any(values.crashed):
        failures.append(("crashed", "link", values.crashed))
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
            "lines": failures,
            "filters": {**filters, "errors": "true"},
        },
        {
            **common,
            "title": "Run time",
            "unit": "s",
            "lines": [("p50", "link", values.run_p50_s), ("p95", "soft", values.run_p95_s)],
            "filters": filters,
        },
        {
            **common,
            "title": f"{_DEPTH} of this task's queues" if "task" in filters else _DEPTH,
            "lines": [("ready", "link", values.depth)],
            "filters": filters,
        },
        {
            **common,
            "title": "Wait time",
            "unit": "s",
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
                "split": '"task" or "queue" gives each of them a line in the charts.',
            },
        )
    ]
)
