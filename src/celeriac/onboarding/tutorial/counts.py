"""The tutorial's queries for queue lengths, recorded runs and results."""

from typing import NamedTuple

from celery import Celery

from celeriac.control.broker import queue_reports_without_dead_letter_counts
from celeriac.control.explaining.verdict import format_error
from celeriac.control.history import History
from celeriac.plan import Plan
from celeriac.records import RunRecord
from celeriac.runtime import System


class QueueMessageCounts(NamedTuple):
    """The current state of a queue. None means that the broker does not report the value.

    Attributes:
        ready: The messages that are waiting for a worker.
        unacked: The messages that workers have reserved.
        readers: The workers that consume the queue.
    """

    name: str
    ready: int
    unacked: int | None
    readers: int | None


class QueueAndTaskInspector:
    """Queries one project's broker, task history and result backend."""

    def __init__(self, plan: Plan, app: Celery) -> None:
        self._plan = plan
        self._app = app
        self._history = History(plan)

    def count_queues(self, names: tuple[str, ...]) -> list[QueueMessageCounts]:
        """Count the messages in these queues. If the broker is unavailable, its error is propagated."""
        found = self._read_queue_counts()
        return [found.get(name, QueueMessageCounts(name, 0, 0, 0)) for name in names]

    def find_recorded_run(self, task_id: str) -> RunRecord | None:
        """Return a task's recorded run, or None if it is not in the history."""
        return self._history.get(task_id)

    def has_succeeded(self, task_id: str) -> bool:
        """Return whether a task has succeeded, according to its result or the history."""
        # Create a new AsyncResult each time, because it caches the state.
        if self._app.AsyncResult(task_id).state == "SUCCESS":
            return True
        record = self.find_recorded_run(task_id)
        return record is not None and record.outcome.state == "succeeded"

    def error_of_failed_task(self, task_id: str) -> str | None:
        """Return the error of a task that has failed permanently or was revoked, and otherwise None."""
        result = self._app.AsyncResult(task_id)
        return format_error(result.result) if result.state in ("FAILURE", "REVOKED") else None

    def close(self) -> None:
        """Close the records database."""
        self._history.close()

    def _read_queue_counts(self) -> dict[str, QueueMessageCounts]:
        reports = queue_reports_without_dead_letter_counts(System(self._plan))
        return {
            report.name: QueueMessageCounts(report.name, report.ready, report.unacked, report.consumers)
            for report in reports
        }
