"""Charts of the recent activity of a task, a worker or a queue, in the form that charts.js draws."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import Any

from celeriac.console.context import ConsoleContext
from celeriac.doctor import Finding
from celeriac.records.activity import COARSE, FINE, Activity
from celeriac.records.stats import StatsPeriod
from celeriac.redaction import sanitize

Chart = dict[str, Any]
#: The chart that shows each signal of the detector, and each rule that has one.
_CHART_OF = {
    **dict.fromkeys(("failures", "crashes", "expiries", "signature-changed", "breaker-open"), "failures"),
    **dict.fromkeys(("slower", "faster"), "run time"),
    **dict.fromkeys(("wait", "capacity", "slots", "queue-late", "queue-flooded", "tasks-blocked"), "wait"),
    **dict.fromkeys(
        (
            "surge",
            "drop",
            "throttled",
            "unfinished",
            "tasks-paused",
            "task-stuck",
            "queue-unread",
            "queue-stalled",
        ),
        "throughput",
    ),
}
_MIN_INTERVALS = 18


def activity_charts(
    context: ConsoleContext, filters: dict[str, str], period: StatsPeriod = FINE
) -> dict[str, Chart]:
    """Return the charts by name, or none if nothing was recorded. `filters` has a worker, or a task and a queue."""
    if not context.history.is_recording_enabled:
        return {}

    def read_charts() -> dict[str, Chart]:
        by_start: defaultdict[int, list[Activity]] = defaultdict(list)
        for row in context.activity.series(period, **filters):
            by_start[row.at].append(row.activity)
        if not by_start:
            return {}
        # The counts of the current interval are still growing, and would look like a drop.
        starts = period.interval_start_times(time.time())[:-1]
        first = min(min(by_start) - period.interval_s, starts[-_MIN_INTERVALS])
        return _describe_charts(
            {at: Activity.total(by_start[at]) for at in starts if at >= first}, period, filters
        )

    key = ("activity", period, *filters.items())
    return (
        context.cached_read(key, read_charts, ttl_s=FINE.interval_s, stale_s=3 * FINE.interval_s).value or {}
    )


def chart_of_finding(context: ConsoleContext, finding: Finding) -> Chart | None:
    """Return the chart that shows a finding, with a mark at its onset."""
    name = _CHART_OF.get(finding.kind)
    filters = (
        {"task": finding.task} if finding.task else {"queue": finding.queues[0]} if finding.queues else {}
    )
    if name is None or not filters:
        return None
    is_old = (
        finding.since is not None and time.time() - finding.since > 0.8 * FINE.interval_s * FINE.intervals
    )
    chart = activity_charts(context, filters, COARSE if is_old else FINE).get(name)
    return chart and {**chart, "onset": finding.since}


def _describe_charts(
    totals: dict[int, Activity], period: StatsPeriod, filters: dict[str, str]
) -> dict[str, Chart]:
    unit = "minute" if period == COARSE else f"{period.interval_s} seconds"

    def chart(title: str, lines: list[Any], **more: str) -> Chart:
        return {
            "title": title,
            "at": list(totals),
            "interval": period.interval_s,
            "lines": lines,
            "filters": {name: sanitize(value) for name, value in (filters | more).items()},
        }

    def counts(**colours: str) -> list[Any]:
        lines = [
            (name, colour, [getattr(each, name) for each in totals.values()])
            for name, colour in colours.items()
        ]
        return [line for line in lines if line is lines[0] or any(line[2])]

    run_s = [each.run_s / each.timed if each.timed else None for each in totals.values()]
    wait_s = [each.wait_s / each.waited if each.waited else None for each in totals.values()]
    return {
        "throughput": chart(f"Throughput per {unit}", counts(succeeded="good"), state="succeeded"),
        "failures": chart(
            f"Failures per {unit}",
            counts(failed="bad", retried="late", crashed="link", expired="soft"),
            errors="true",
        ),
        "run time": chart("Run time in seconds", [("mean", "link", run_s)]),
        "wait": chart("Wait time in seconds", [("mean", "link", wait_s)]),
    }
