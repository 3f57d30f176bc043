"""Decides whether a failing task has recovered.

The detector compares intervals, so it needs further traffic to see the end of a change. The runs show that end at once.
"""

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from celeriac.control.history import History
from celeriac.doctor.detection.detector import Change
from celeriac.plan.tables.observing import MIN_FAILURES
from celeriac.records import RunEvent, RunFilter, RunRecord
from celeriac.records.activity import Activity, ActivityRow, group_by
from celeriac.records.runs import RunStore

#: The signals of a task whose calls do not succeed.
FAILING = ("failures", "crashes")
_SAMPLE_SIZE, _MAX_COUNTED = 200, 100_000


class Recovery(NamedTuple):
    """The time of a task's last failure in epoch seconds, and the number of calls that have succeeded since."""

    last_failure_at: float
    successes: int


def find_recovery(
    runs: RunStore, history: History, change: Change, rows: Sequence[ActivityRow]
) -> Recovery | None:
    """Return how a task has recovered from a change in its failures or crashes, or None if it has not.

    It has recovered if every call that failed permanently has since succeeded or been discarded, or if more calls have
    succeeded in a row than the change allows. Only the affected workers count, if the change is concentrated on some.
    """
    intervals = _read_intervals(change, rows)
    failing = {at: activity for at, activity in intervals.items() if _count_failures(change, activity)}
    if not failing:
        return None
    failed = _find_failed_runs(runs, change)
    failures = [event.at for record in failed for event in record.run.history if is_failure(change, event)]
    last_failure_at = max(*failing, *failures, change.since)
    successes = _count_successes(runs, change, last_failure_at)

    is_replayable = change.signal == "failures" and change.is_permanent and not change.workers
    undone = [it for it in failed if it.outcome.state not in ("succeeded", "revoked")]
    is_repaired = is_replayable and failures and len(history.find_discarded(undone)) == len(undone)
    during = Activity.total(failing.values())
    failure_count = _count_failures(change, during)
    expected_failures = successes * failure_count / (failure_count + during.succeeded)
    is_streak = expected_failures >= MIN_FAILURES and successes > 2 * _longest_lull(intervals, list(failing))
    if successes and (is_repaired or is_streak):
        return Recovery(last_failure_at, successes)
    return None


def is_failure(change: Change, event: RunEvent) -> bool:
    """Return whether an event is one of the failures or crashes that a change counts."""
    if change.signal == "crashes":
        return event.state == "received" and event.detail is not None and event.detail.crashes > 0
    if change.workers and event.worker not in change.workers:
        return False
    return event.state in ("failed", "dead") or (event.state == "retrying" and not change.is_permanent)


def _count_failures(change: Change, activity: Activity) -> int:
    if change.signal == "crashes":
        return activity.crashed
    if change.is_permanent:
        return activity.failed
    return activity.failed + activity.retried


def _read_intervals(change: Change, rows: Iterable[ActivityRow]) -> dict[int, Activity]:
    """Return the affected activity by the start of its interval, oldest first."""
    workers = change.workers or ("",)
    own = (
        row
        for row in rows
        if row.task == change.task and row.worker in workers and row.at + row.interval_s > change.since
    )
    groups = sorted(group_by(own, attrgetter("at")).items())
    return {at: Activity.total(row.activity for row in group) for at, group in groups}


def _find_failed_runs(runs: RunStore, change: Change) -> list[RunRecord]:
    if change.signal == "crashes":
        wanted = RunFilter(task=change.task, was_interrupted=True, seen_after=change.since)
    else:
        wanted = RunFilter(task=change.task, has_error=True, seen_after=change.since)
    return runs.search(wanted, _SAMPLE_SIZE).runs


def _count_successes(runs: RunStore, change: Change, since: float) -> int:
    return sum(
        runs.count(
            RunFilter(task=change.task, worker=worker, states=("succeeded",), seen_after=since), _MAX_COUNTED
        )
        for worker in change.workers or (None,)
    )


def _longest_lull(intervals: dict[int, Activity], failing: Sequence[int]) -> int:
    """Return about the most calls that have succeeded in a row between two failures."""
    longest = lull = 0
    for at, activity in intervals.items():
        # The first and the last failing interval also have the calls before and after the change.
        if not failing[0] < at < failing[-1]:
            continue
        if at in failing:
            lull = 0
        lull += activity.succeeded
        longest = max(longest, lull)
    return longest
