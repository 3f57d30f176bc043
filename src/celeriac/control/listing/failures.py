"""Groups the recorded failures that have no dead letter, such as those of workers without Celeriac."""

import re
import time
from collections import Counter, defaultdict
from typing import NamedTuple

from celeriac.control.history import History
from celeriac.records import FailureSummary, RunFilter, RunRecord, fault_id

#: Only this many of the newest failures are grouped.
RECENT_FAILURES = 1000
_HOURS = 12
#: Events carry the repr of an exception, such as `KeyError('sku')`.
_REPR = re.compile(
    r"""(?P<name>[\w.]+)\((?:(?P<quote>['"])(?P<text>.*)(?P=quote)|(?P<other>.*))\)""", re.DOTALL
)


class FailureGroup(NamedTuple):
    """The runs of one task that failed for the same cause, newest first."""

    summary: FailureSummary
    runs: list[RunRecord]

    def has_id(self, group_id: str) -> bool:
        """Return whether this is the group's id, or the id that one of its messages has without a traceback."""
        return group_id == self.summary.id or any(_fault_of(run, None) == group_id for run in self.runs)


def group_failed_runs_by_error(history: History) -> list[FailureGroup]:
    """Return the groups, most recent first. A failure that has a dead letter is recorded as "dead" and not included."""
    groups: defaultdict[str, list[RunRecord]] = defaultdict(list)
    for run in history.page(RunFilter(states=("failed",)), RECENT_FAILURES):
        traceback = run.run.mishap.traceback if run.run.mishap else None
        groups[_fault_of(run, traceback)].append(run)
    return [FailureGroup(_summarize_failure_group(group_id, runs), runs) for group_id, runs in groups.items()]


def count_messages(runs: list[RunRecord]) -> Counter[str | None]:
    """Count the runs that have failed with each exception message."""
    return Counter(map(last_message, runs))


def last_message(run: RunRecord) -> str | None:
    """Return the message of a run's last exception."""
    return _last_exception_name_and_message(run)[1]


def _fault_of(run: RunRecord, traceback: str | None) -> str:
    return fault_id("recorded", run.run.description.task, *_last_exception_name_and_message(run), traceback)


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
        has_other_messages=len(count_messages(runs)) > 1,
    )


def _last_exception_name_and_message(run: RunRecord) -> tuple[str | None, str | None]:
    """Return the class name and the message of a run's last exception."""
    error = run.run.mishap.error if run.run.mishap else None
    match = _REPR.fullmatch(error or "")
    if match is None:
        return ("Error", error) if error else (None, None)
    return match["name"], match["text"] or match["other"]
