"""What is counted: messages at the broker, runs and letters on record, results."""

from __future__ import annotations

from typing import NamedTuple

from celery import Celery

from celeriac.control.broker import queues_without_letters
from celeriac.control.runs import History
from celeriac.control.verdict import format_error
from celeriac.plan import Plan
from celeriac.records import RunRecord


class QueueCount(NamedTuple):
    """One queue as it is now; None is what this broker does not tell.

    ready: messages that wait for a worker; unacked: that are with one; readers: workers that read it.
    """

    name: str
    ready: int
    unacked: int | None
    readers: int | None


class TutorialCounts:
    """Counts at the broker, in the records and in the result backend of one project."""

    def __init__(self, plan: Plan, app: Celery) -> None:
        self._plan = plan
        self._app = app
        self._history = History(plan)

    def count_queues(self, names: tuple[str, ...]) -> list[QueueCount]:
        """Count the messages of these queues.

        Raises: BrokerError, or the transport's error, if the broker does not answer.
        """
        found = self._read_queue_counts()
        return [found.get(name, QueueCount(name, 0, 0, 0)) for name in names]

    def find_recorded_run(self, task_id: str) -> RunRecord | None:
        """Return what is on record of a run; None if nothing is, or none are kept."""
        return self._history.get(task_id)

    def has_succeeded(self, task_id: str) -> bool:
        """Return whether a task has ended well, by its result or, where it keeps none, by the records."""
        # Asked anew each time: an AsyncResult keeps what it saw first.
        if self._app.AsyncResult(task_id).state == "SUCCESS":
            return True
        seen = self.find_recorded_run(task_id)
        return seen is not None and seen.outcome.state == "succeeded"

    def final_error(self, task_id: str) -> str | None:
        """Return the error a task has failed with for good; None if it has not failed."""
        result = self._app.AsyncResult(task_id)
        return format_error(result.result) if result.state in ("FAILURE", "REVOKED") else None

    def close(self) -> None:
        """Let go of the records."""
        self._history.close()

    def _read_queue_counts(self) -> dict[str, QueueCount]:
        reports = queues_without_letters(self._plan)
        return {
            report.name: QueueCount(report.name, report.ready, report.unacked, report.consumers)
            for report in reports
        }
