"""The end of a message that the consumer cannot run."""

from __future__ import annotations

import traceback
from typing import TYPE_CHECKING, Any

from celery.app.task import Context
from celery.utils.log import get_logger

from celeriac.backends.chords import ChordBackend
from celeriac.message import TaskMessage
from celeriac.redaction import sanitize
from celeriac.tasks.outcomes import Failed, Outcome
from celeriac.worker.crashes import unfinished_delivery_count
from celeriac.worker.finishing import finish, storing_failure

if TYPE_CHECKING:
    from celery import Celery

logger = get_logger("celeriac.worker.consumer")


class RefusedMessage:
    """A message that becomes a dead letter without running. It is a `finishing.Holder`.

    Args:
        fields: The request fields with which its task is failed, so that callers stop waiting. None stores nothing.
        result: The exception for the task's result, if it is not the dead letter's.
    """

    attempts_made = 1

    def __init__(
        self,
        consumer: Any,
        message: Any,
        fields: dict[str, Any] | None = None,
        result: Exception | None = None,
    ) -> None:
        self.app: Celery = consumer.app
        self.hostname: str = consumer.hostname
        self.message = message
        self.context = None if fields is None else Context(fields)
        self.deliveries_lost = unfinished_delivery_count(message)
        self._consumer = consumer
        self._fields = fields
        self._result = result

    def dead_letter(self, reason: str, error: Exception) -> None:
        """Finish the message with one of `wire.REASONS`."""
        finish(self, Failed(reason, error, "".join(traceback.format_exception(error))))

    def store_outcome(self, outcome: Outcome) -> None:
        """Store FAILURE, and notify the task's errbacks, its chord and event listeners."""
        if self._fields is None or not isinstance(outcome, Failed):
            return
        task_id, name, backend = self._fields["id"], self._fields["task"], self.app.backend
        error: Any = self._result or outcome.error
        with storing_failure(name, task_id):
            backend.mark_as_failure(task_id, error, request=self.context)
        if events := self._consumer.event_dispatcher:
            events.send("task-failed", uuid=task_id, name=name, exception=sanitize(repr(error)))
        # Without a readable body, only the headers name the tasks that are waiting for this one.
        if (
            "chord" not in self._fields
            and outcome.reason in ("malformed", "failed")
            and isinstance(backend, ChordBackend)
        ):
            with storing_failure(name, task_id):
                backend.fail_canvas_from_headers(self._fields, error)

    def settle_message(self, *, requeue: bool) -> None:
        """Acknowledge the message, or return it to its queue."""
        errors = self._consumer.connection_errors
        if requeue:
            self.message.reject_log_error(logger, errors, requeue=True)
            return
        self.message.ack_log_error(logger, errors)
        if (crash_counter := getattr(self.message, "deaths", None)) is not None:
            # Reset the crash count, because a replay has the same id and must get all of its attempts.
            crash_counter.forget(TaskMessage(headers=self.message.headers).id[:80] or "?")
