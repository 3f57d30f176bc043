"""Runs the detector on the records, and looks up the runs that explain its changes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import NamedTuple

from celeriac.doctor.detector import Change, detect_changes
from celeriac.doctor.finding import RuleDisabled
from celeriac.plan import Plan
from celeriac.records import RunFilter
from celeriac.records.activity import ActivityRow, ActivityStore
from celeriac.records.database import has_current_schema
from celeriac.records.runs import RunStore
from celeriac.records.stats import StatsPeriod, StatsStore
from celeriac.redaction import sanitize_line
from celeriac.units import truncate

#: A running recorder stores the queue depths several times in this period.
_RECORDER_PERIOD = StatsPeriod(60, 3)
_MAX_LOOKUPS = 5
#: How long a rolling deploy may take to reach the last sender.
_DEPLOY_S = 600
_MAX_ANCESTORS, _MIN_LOOP_ROUNDS = 15, 5


class ExplainedChange(NamedTuple):
    """A change with evidence from the history.

    Attributes:
        error: A recent error of a failing task. It may quote an argument.
        sender: The task that sends the calls of a surge.
        is_loop: Whether those calls descend from earlier calls of the same task.
        is_isolated: Whether a task has stopped while others continue, and without a deploy that may have retired it.
    """

    change: Change
    error: str = ""
    sender: str | None = None
    is_loop: bool = False
    is_isolated: bool = False


def read_changes(plan: Plan, now: float) -> list[ExplainedChange]:
    """Return the current changes, or raise `RuleDisabled` if no activity is being recorded."""
    if plan.records is None:
        raise RuleDisabled("the plan has no [records] table")
    if not has_current_schema(plan.state, plan.folder):
        raise RuleDisabled("no recorder has written to the records")
    with closing(ActivityStore(plan.state, plan.folder)) as store:
        rows = store.everything()
    if not rows or rows[-1].at < now - _RECORDER_PERIOD.interval_s:
        with closing(StatsStore(plan.state, plan.folder)) as stats:
            if not stats.peak_queue_depths(_RECORDER_PERIOD):
                raise RuleDisabled("no recorder has written to the records for two minutes")
            if not rows and stats.stats_by_queue(_RECORDER_PERIOD):
                raise RuleDisabled("the recorder is outdated, or may not create the table task_activity")
    changes = detect_changes(rows, now)
    failures, surges = (
        [each for each in changes if each.signal == name][:_MAX_LOOKUPS] for name in ("failures", "surge")
    )
    with closing(RunStore(plan.state, plan.folder)) as runs:
        return [
            _with_error(runs, each)
            if each in failures
            else _with_sender(runs, each)
            if each in surges
            else ExplainedChange(each, is_isolated=each.signal == "drop" and _is_isolated(each, rows, now))
            for each in changes
        ]


def _is_isolated(drop: Change, rows: Sequence[ActivityRow], now: float) -> bool:
    releases = {row.release for row in rows if row.release and abs(row.at - drop.since) <= _DEPLOY_S}
    return len(releases) <= 1 and any(
        row.activity.started and row.task not in ("", drop.task) and row.at >= now - 60 for row in rows
    )


def _with_error(runs: RunStore, change: Change) -> ExplainedChange:
    for record in runs.find(RunFilter(task=change.task, seen_after=change.since), 100):
        mishap = record.run.mishap
        if mishap and mishap.error and mishap.exception_name == change.recent.error:
            return ExplainedChange(
                change, error=truncate(sanitize_line(mishap.error).removeprefix("builtins."), 160)
            )
    return ExplainedChange(change)


def _with_sender(runs: RunStore, change: Change) -> ExplainedChange:
    record = next(iter(runs.find(RunFilter(task=change.task), 1)), None)
    sender, rounds = None, 0
    for _ in range(_MAX_ANCESTORS):
        parent_id = record.run.description.parent_id if record else None
        if rounds == _MIN_LOOP_ROUNDS or parent_id is None or (record := runs.get(parent_id)) is None:
            break
        sender = sender or record.run.description.task
        # A chain that repeats a task has announced its steps, and has an end.
        is_planned = any(step.task == change.task for step in record.detail("steps") or ())
        rounds += record.run.description.task == change.task and not is_planned
    return ExplainedChange(change, sender=sender, is_loop=rounds == _MIN_LOOP_ROUNDS)
