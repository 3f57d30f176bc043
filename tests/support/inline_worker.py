"""Runs ready messages on any broker, for Celeriac's own tests. A project's tests use `simulation` instead."""

import threading
from typing import Any

from celery import Celery
from celery.concurrency.solo import TaskPool
from celery.worker import state
from celery.worker.request import create_request_cls
from kombu.entity import Queue
from kombu.utils.imports import symbol_by_name

from celeriac.flow import get_flow_control
from celeriac.message.validation import validate_task_message
from celeriac.security import message_guard_of
from celeriac.worker.request import extend_custom_request_classes

_HOSTNAME = "inline@tests"


class InlineWorker:
    """Runs an app's queued tasks in the calling thread, without the consumer's checks.

    A task that is sent by another task runs after that task has finished, as it would on a worker.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._pool = TaskPool(limit=1, app=app)
        self._connection = app.connection_for_read()
        self._channel = self._connection.channel()
        self._lock = threading.Lock()
        self._flow = get_flow_control(app)
        extend_custom_request_classes(app)

    def run_queued_tasks(self) -> None:
        """Run tasks until the queues are empty. A nested or concurrent call returns immediately."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            while (message := self._next_queued_message()) is not None:
                self._execute_message(message)
        finally:
            self._lock.release()

    def close(self) -> None:
        """Close the connection."""
        self._connection.release()

    def _next_queued_message(self) -> Any:
        self._flow.publish_pending_batches_now()  # Partial batches do not wait here.
        fetched = (self._fetch_message(queue) for queue in list(self._app.amqp.queues))
        return next((message for message in fetched if message is not None), None)

    def _fetch_message(self, queue: str) -> Any:
        return Queue(queue, channel=self._channel).get(accept=self._app.conf.accept_content)

    def _execute_message(self, message: Any) -> None:
        task = self._app.tasks.get(message.headers.get("task"))
        if task is None:
            message.ack()  # The task belongs to another app. The journal has recorded it.
            return
        guard = message_guard_of(self._app)
        if guard is not None:
            guard.unprotect_in_place(message)
        validate_task_message(message)
        request_class = create_request_cls(
            symbol_by_name(task.Request), task, self._pool, _HOSTNAME, None, app=self._app
        )
        request = request_class(
            message,
            on_ack=message.ack_log_error,
            on_reject=message.reject_log_error,
            app=self._app,
            hostname=_HOSTNAME,
            eventer=None,
            task=task,
            connection_errors=(),
            body=message.body,
            headers=message.headers,
            decoded=False,
            utc=True,
        )
        if request.revoked():
            return
        state.task_reserved(request)
        request.execute_using_pool(self._pool)
