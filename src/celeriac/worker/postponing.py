"""Postpones the calls of a task that this worker does not know, while a deploy may bring a worker that does."""

import os
import time
from collections.abc import Mapping
from contextlib import closing
from datetime import UTC, datetime
from random import uniform
from typing import NamedTuple

from celery.utils.log import get_logger
from kombu.message import Message

from celeriac.events import emit
from celeriac.message import TaskMessage
from celeriac.message.attempt import counted_retries
from celeriac.message.codec import body_to_bytes, forwarded_properties, republishable
from celeriac.message.full_queues import mark_as_accepted
from celeriac.plan.brokers import connection_capabilities
from celeriac.plan.time_limits import DEPLOY_WAIT, RENDERED_VARIABLE
from celeriac.publish.shared import SharedPublisher
from celeriac.runtime import runtime_of
from celeriac.security import message_before_decryption, message_guard_of
from celeriac.system.pool_process import SLOT
from celeriac.tasks.outcomes import Deferred
from celeriac.transports.payload import remove_delivery_history_headers
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings
from celeriac.worker.crashes import source_queue_name, unfinished_delivery_count
from celeriac.worker.finishing import BareMessage, finish
from celeriac.worker.refusing import TaskConsumer
from celeriac.worker.run_ids import Runs

_REASON = "deploy"
_REPLY_TIMEOUT_S = 1.0
#: How long a survey counts if it has found the task, and if it has not. A survey blocks the slot that makes it.
_FOUND_FOR_S = 15.0
_NOT_FOUND_FOR_S = 2.0
#: A call is postponed by up to a tenth of the time that it has waited, within these bounds.
_SHORTEST_DELAY_S = 2.0
_LONGEST_DELAY_S = 15.0

logger = get_logger("celeriac.worker.consumer")


class Survey(NamedTuple):
    """What the other workers of a queue have replied.

    Attributes:
        tasks: The names of the tasks that any of them knows.
        is_complete: False if the queue has a consumer that has not replied, such as a busy `solo` worker.
        ended_at: The monotonic time of the last reply.
    """

    tasks: frozenset[str]
    is_complete: bool
    ended_at: float


class Postponer:
    """Decides whether an unknown task waits for a deploy, and if so, returns it to its queue with a delay."""

    def __init__(self, consumer: TaskConsumer) -> None:
        self._consumer = consumer
        self._app = consumer.app
        self._publisher = SharedPublisher(self._app)
        self._surveys: dict[str, Survey] = {}

    def postpone(self, received: Message) -> bool:
        """Postpone a verified message whose task is unknown. Return False if it must become a dead letter."""
        message = TaskMessage(headers=remove_delivery_history_headers(received.headers))
        queue = source_queue_name(received)
        now = time.time()
        # kombu's transports, which have no slots, would deliver it again at once. Protocol 1 has its ETA in the body.
        if not (connection_capabilities(self._consumer.broker_connection).settles_for_slots and message.name):
            return False
        # A retry or a replay removes the reason, and waits anew.
        since = min(message.unknown_since or now, now) if message.blocked == _REASON else now
        why = self._reason_to_wait(message.name, queue, now - since)
        if why is None:
            return False
        delay_s = min(max((now - since) / 10, _SHORTEST_DELAY_S), _LONGEST_DELAY_S)
        # Two workers that always made their surveys at the same moment could never reply to each other.
        delay_s = uniform(_SHORTEST_DELAY_S, delay_s)  # noqa: S311 - jitter
        message.unknown_since = since
        message.blocked = _REASON
        fields = {"task": message.name[:200], "task_id": message.id[:80]}
        try:
            self._publisher.publish_all([self._delayed_copy(received, message, queue, now + delay_s)])
        except Exception as error:
            emit("tasks", "task.not_postponed", error=error, **fields)
            return False
        if since == now:
            emit("tasks", "task.postponed", why=why, **fields)
        if events := self._consumer.event_dispatcher:
            details = {"name": message.name, "queue": queue, "retries": counted_retries(message.headers)}
            events.send("task-rejected", uuid=message.id, requeue=True, blocked=_REASON, **details)
        finish(BareMessage(self._app, received, logger, self._consumer.connection_errors), Deferred(_REASON))
        return True

    def _reason_to_wait(self, task: str, queue: str, waited_s: float) -> str | None:
        may_wait = waited_s < DEPLOY_WAIT.total_seconds()
        if may_wait and os.environ.get(RENDERED_VARIABLE):
            return "a deploy may be updating the workers"
        if SLOT.is_worker_draining:
            return "this worker is stopping"
        survey = self._current_survey(task, queue)
        if task in survey.tasks:
            return "another worker of its queue knows it"
        if may_wait and not survey.is_complete:
            return "another worker of its queue has not replied, and may know it"
        return None

    def _current_survey(self, task: str, queue: str) -> Survey:
        survey = self._surveys.get(queue)
        if survey is not None:
            counts_for_s = _FOUND_FOR_S if task in survey.tasks else _NOT_FOUND_FOR_S
            if time.monotonic() < survey.ended_at + counts_for_s:
                return survey
        try:
            tasks, is_complete = self._ask_other_workers(queue)
        except Exception as error:  # Each broker's client library has its own exception classes.
            emit("broker", "broker.trouble", error=error)
            tasks = frozenset()
            is_complete = False
        self._surveys[queue] = Survey(tasks, is_complete, time.monotonic())
        return self._surveys[queue]

    def _ask_other_workers(self, queue: str) -> tuple[frozenset[str], bool]:
        app = self._app
        broker = connection_capabilities(self._consumer.broker_connection)
        if not (broker.broadcasts and app.conf.worker_enable_remote_control):
            return frozenset(), True
        with closing(open_admin(BrokerSettings.from_app(app, runtime_of(app).plan))) as admin:
            other_count = sum(state.consumers or 0 for state in admin.queues([queue])) - 1
        # Without leases, the count omits a worker for the moment in which it changes its prefetch limit.
        if broker.leases and other_count < 1:
            return frozenset(), True
        consumed: Mapping[str, list[dict[str, object]]] = (
            app.control.inspect(timeout=_REPLY_TIMEOUT_S).active_queues() or {}
        )
        names = [
            name
            for name, queues in consumed.items()
            if name != self._consumer.hostname and any(each["name"] == queue for each in queues)
        ]
        registered: Mapping[str, list[str]] = {}
        if names:
            registered = app.control.inspect(names, timeout=_REPLY_TIMEOUT_S).registered() or {}
        # Celery appends a task's rate limit and routing in brackets.
        tasks = frozenset(entry.partition(" [")[0] for entries in registered.values() for entry in entries)
        return tasks, len(registered) >= max(other_count, len(names))

    def _delayed_copy(
        self, received: Message, message: TaskMessage, queue: str, due_at: float
    ) -> TaskMessage:
        if due_at > message.due_at:
            message.headers["eta"] = datetime.fromtimestamp(due_at, UTC).isoformat()
        mark_as_accepted(message)
        if (runs := Runs.of(received)) is not None:
            message.crashes = unfinished_delivery_count(received)
            message.deferred_run = runs.own
        message.body = body_to_bytes(received.body)
        message.content_type = received.content_type
        message.content_encoding = received.content_encoding
        message.properties = forwarded_properties(received.properties)
        if (guard := message_guard_of(self._app)) is not None:
            # The ETA is authenticated. This worker's plan may not say yet that the task is encrypted.
            arrived = TaskMessage(headers=message_before_decryption(received).headers)
            message = guard.encrypt_and_sign(message, must_encrypt=arrived.is_encrypted)
        content = message.content_type, message.content_encoding
        compression = message.headers.get("compression")
        return republishable(message.body, queue, message.headers, message.properties, *content, compression)

    def close(self) -> None:
        """Close the publisher's connection, if it has one."""
        self._publisher.close()
