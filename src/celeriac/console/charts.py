"""Charts of the recent activity of a task, a worker or a queue, in the form that charts.js draws."""

import time
from collections.abc import Iterable, Mapping
from typing import Any

from celeriac.console.context import ConsoleContext
from celeriac.doctor import Finding
from celeriac.records.activity import COARSE, FINE, Activity, ActivityRow, group_by
from celeriac.records.stats import StatsPeriod
from celeriac.redaction import sanitize

Chart = dict[str, Any]
#: The vertical lines of a chart, each with its time and its label.
Marks = tuple[tuple[float, str], ...]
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
#: The colours of the lines of a split chart, which also limit their number.
_SPLIT_COLOURS = ("link", "late", "good", "queued", "bad")


def activity_charts(
    context: ConsoleContext, filters: dict[str, str], period: StatsPeriod = FINE, split: str = ""
) -> dict[str, Chart]:
    """Return the charts by name, or none if nothing was recorded.

    `filters` has a worker, or a task and a queue. `split` is "task" or "queue" for one line for each of them.
    """
    if not context.history.is_recording_enabled:
        return {}

    def read_charts() -> dict[str, Chart]:
        rows = context.activity.series(period, **filters)
        if not rows:
            return {}
        starts = period.interval_start_times(time.time())
        first = min(rows[0].at - period.interval_s, starts[-_MIN_INTERVALS])
        everything = context.activity.series(period) if filters else rows
        marks = find_deploys((row.at, row.queue, row.release) for row in everything if row.release)

        def describe(part: list[ActivityRow]) -> dict[str, Chart]:
            by_start = group_by(part, lambda row: row.at)
            totals = {
                at: Activity.total(row.activity for row in by_start[at]) for at in starts if at >= first
            }
            return _describe_charts(totals, period, filters, marks)

        charts = describe(rows)
        if not split:
            return charts
        groups = group_by(rows, lambda row: row.task if split == "task" else row.queue)
        parts = {name: describe(part) for name, part in groups.items()}
        return {
            key: split_chart(chart, {name: part[key] for name, part in parts.items()})
            for key, chart in charts.items()
        }

    key = ("activity", period, split, *filters.items())
    return (
        context.cached_read(key, read_charts, ttl_s=FINE.interval_s, stale_s=3 * FINE.interval_s).value or {}
    )


def find_deploys(runs: Iterable[tuple[int, str, str]]) -> Marks:
    """Mark the intervals in which a release took over. `runs` has an interval, a queue and a release that ran there.

    A quiet queue that gets to the current release later is no deploy. Nor is a pool that stays on an older one.
    """
    marks, seen, latest = list[tuple[float, str]](), set[str](), set[str]()
    of_queue: dict[str, set[str]] = {}
    for at, rows in sorted(group_by(runs, lambda row: row[0]).items()):
        new = {name for _, queue, name in rows if name not in of_queue.get(queue, seen)} - latest
        if new and seen:
            marks.append((at, sanitize(", ".join(sorted(new)))))
        latest = {name for _, _, name in rows}
        seen |= latest
        of_queue |= {
            queue: {it[2] for it in same} for queue, same in group_by(rows, lambda it: it[1]).items()
        }
    return tuple(marks)


def split_chart(whole: Chart, parts: Mapping[str, Chart]) -> Chart:
    """Replace a chart's lines by one for each of its largest parts: the sum of its counts, or its last duration."""
    is_time, lines = whole["unit"] == "s", {}
    for name, part in parts.items():
        columns = [values for _, _, values in part["lines"][-1 if is_time else 0 :]]
        lines[name] = [None if None in point else sum(point) for point in zip(*columns, strict=True)]
    sizes = {name: max([0, *filter(None, line)]) for name, line in lines.items()}
    names = sorted(filter(sizes.__getitem__, lines), key=lambda name: -sizes[name])
    if not names:
        return whole
    # While the colours suffice, each part has the same one in all charts.
    coloured = sorted(lines if len(lines) <= len(_SPLIT_COLOURS) else names[: len(_SPLIT_COLOURS)])
    shown = [(name, colour) for name, colour in zip(coloured, _SPLIT_COLOURS, strict=False) if sizes[name]]
    details = [whole["lines"][-1][0]] if is_time else []
    details += [f"highest {len(_SPLIT_COLOURS)} of {len(names)}"] if len(names) > len(_SPLIT_COLOURS) else []
    return {
        **whole,
        "title": ", ".join([whole["title"], *details]),
        "lines": [(sanitize(name) or "unknown", colour, lines[name]) for name, colour in shown],
    }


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
    totals: dict[int, Activity], period: StatsPeriod, filters: dict[str, str], marks: Marks
) -> dict[str, Chart]:
    unit = "minute" if period == COARSE else f"{period.interval_s} seconds"

    def chart(title: str, lines: list[Any], unit: str = "", **more: str) -> Chart:
        return {
            "title": title,
            "at": list(totals),
            "interval": period.interval_s,
            "lines": lines,
            "unit": unit,
            "marks": marks,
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
        "run time": chart("Run time", [("mean", "link", run_s)], "s"),
        "wait": chart("Wait time", [("mean", "link", wait_s)], "s"),
    }
