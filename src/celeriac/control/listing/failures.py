"""Groups the recorded failures that have no dead letter, such as those of workers without Celeriac."""

from __future__ import annotations

import re
import time
from collections import Counter, defaultdict
from typing import NamedTuple

from celeriac.control.runs import History
from celeriac.records import FailureSummary, RunFilter, RunRecord, fault_id

#: Only this many of the newest failures are grouped.
RECENT_FAILURES = 1000
_HOURS = 12
#: Events carry the repr of an exception, such as `KeyError('sku')`.
_REPR = re.compile(
    r"""(?P<name>[\w.]+)\((?:(?P<quote>['"])(?P<text>.*)(?P=quote)|(?P<other>.*))\)""", re.DOTALL
)


class FailureGroup(NamedTuple):
    """The runs of one task that failed with the same error, newest first."""

    summary: FailureSummary
    runs: list[RunRecord]


def group_failed_runs_by_error(history: History) -> list[FailureGroup]:
    """Return the groups, most recent first. A failure that has a dead letter is recorded as "dead" and not included."""
    groups: defaultdict[str, list[RunRecord]] = defaultdict(list)
    for run in history.page(RunFilter(states=("failed",)), RECENT_FAILURES):
        groups[fault_id("recorded", run.run.description.task, *_last_exception_name_and_message(run))].append(
            run
        )
    return [FailureGroup(_summarize_failure_group(group_id, runs), runs) for group_id, runs in groups.items()]


def _summarize_failure_group(group_id: str, runs: list[RunRecord]) -> FailureSummary:
    newest, now = runs[0], time.time()
    exception, message = _last_exception_name_and_message(newest)
    hours_ago = Counter(max(int((now - run.outcome.seen_at) // 3600), 0) for run in runs)
    return FailureSummary(
        id=group_id,
        letters=len(runs),
        first_died_at=runs[-1].outcome.seen_at,
        last_died_at=newest.outcome.seen_at,
        reason="failed",
        task=newest.run.description.task,
        exception=exception,
        message=message,
        queue=newest.run.description.queue or "",
        letter=newest.run.task_id,
        steps=tuple(hours_ago[hour] for hour in reversed(range(_HOURS))),
    )


def _last_exception_name_and_message(run: RunRecord) -> tuple[str | None, str | None]:
    """Return the class name and the message of a run's last exception."""
    error = run.run.mishap.error if run.run.mishap else None
    match = _REPR.fullmatch(error or "")
    if match is None:
        return ("Error", error) if error else (None, None)
    return match["name"], match["text"] or match["other"]
