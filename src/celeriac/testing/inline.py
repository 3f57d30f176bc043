"""Running tasks inline: whatever is sent has run when the call that sent it returns.

Unlike Celery's eager mode this goes the whole way: a real message, through kombu and its serializer, taken by
Celeriac's Request and run by Celery's solo pool, with retries, dead letters, results, chains and chords. Two things are
not as in production: nothing waits (retries and delayed tasks run at once), and time limits do not end a task.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery import Celery, signals
from celery.concurrency.solo import TaskPool
from celery.worker import state
from celery.worker.request import create_request_cls
from kombu.entity import Queue
from kombu.transport import TRANSPORT_ALIASES, memory, virtual
from kombu.utils.imports import symbol_by_name

from celeriac.flow import get_flow_control
from celeriac.security import guard_of
from celeriac.worker.check import validate_task_message
from celeriac.worker.request import extend_request_classes

#: what CELERY_BROKER_URL is while a test runs inline
INLINE_URL = "celeriac-inline://"

# As for `sqlite`: kombu knows the transports of URLs from this table alone.
TRANSPORT_ALIASES.setdefault("celeriac-inline", "celeriac.testing.inline:InlineTransport")


class InlineChannel(memory.Channel):
    """A channel on the queues of this process."""

    queues: dict[str, Any] = {}  # noqa: RUF012 - kombu's own declares it so

    def close(self) -> None:
        """Close the channel; the queues stay, as a broker's do."""
        virtual.Channel.close(self)


class InlineTransport(memory.Transport):
    """The transport of `celeriac-inline://`."""

    Channel = InlineChannel
    global_state = virtual.BrokerState()
    driver_name = "celeriac-inline"


def clear_inline_broker() -> None:
    """Empty the broker."""
    InlineChannel.queues.clear()
    InlineTransport.global_state.clear()


_HOSTNAME = "inline@tests"
_UID = "celeriac.testing.inline"


class InlineWorker:
    """Runs what waits at the app's broker, in the order it was sent, in the thread that asks.

    A task sent by a task runs after that one, as it would on a worker.
    """

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._pool = TaskPool(limit=1, app=app)
        self._connection = app.connection_for_read()
        self._channel = self._connection.channel()
        self._waiting: deque[str] = deque()
        self._lock = threading.Lock()
        #: what went wrong in the worker itself, not in a task
        self.trouble: Exception | None = None
        self._flow = get_flow_control(app)
        extend_request_classes(app)

    def run_queued_tasks(self) -> None:
        """Run until nothing waits; returns at once where it is running already."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            while (message := self._next_message()) is not None:
                self._execute_message(message)
        finally:
            self._lock.release()

    def close(self) -> None:
        """Hang up."""
        self._connection.release()

    def on_sent(self, routing_key: str, **_: Any) -> None:
        """Run what was just sent."""
        self._waiting.append(routing_key)
        try:
            self.run_queued_tasks()
        except Exception as error:
            # Celery's signals swallow what is raised; the test hears of it at its end.
            self.trouble = self.trouble or error
            raise

    def _next_message(self) -> Any:
        while self._waiting:
            message = self._fetch_message(self._waiting.popleft())
            if message is not None:
                return message
        # What comes back without being sent: replays, what a task gave back, and batches, which nobody awaits here.
        self._flow.flush_batch_calls()
        taken = (self._fetch_message(queue) for queue in list(self._app.amqp.queues))
        return next((message for message in taken if message is not None), None)

    def _fetch_message(self, queue: str) -> Any:
        return Queue(queue, channel=self._channel).get(accept=self._app.conf.accept_content)

    def _execute_message(self, message: Any) -> None:
        task = self._app.tasks.get(message.headers.get("task"))
        if task is None:
            message.ack()  # for the workers of another app; the journal has it
            return
        guard = guard_of(self._app)
        if guard is not None:
            guard.open(message)
        validate_task_message(message)
        make = create_request_cls(
            symbol_by_name(task.Request), task, self._pool, _HOSTNAME, None, app=self._app
        )
        request = make(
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


@contextmanager
def running_inline(app: Celery) -> Iterator[Callable[[], None]]:
    """Run what is sent inline; gives the function that runs what came by other ways.

    Raises: at its end, what went wrong in the worker itself.
    """
    worker = InlineWorker(app)
    signals.after_task_publish.connect(worker.on_sent, weak=False, dispatch_uid=_UID)
    try:
        yield worker.run_queued_tasks
    finally:
        signals.after_task_publish.disconnect(dispatch_uid=_UID)
        worker.close()
    if worker.trouble is not None:
        raise worker.trouble
