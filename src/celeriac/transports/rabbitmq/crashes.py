"""A count of the workers that crashed while running a task, stored at RabbitMQ.

RabbitMQ reports only that a message was redelivered, or on quorum queues how often, and that includes clean shutdowns.
A worker that starts a redelivered task therefore publishes a marker to a queue named after the task, and deletes that
queue after acknowledging the task. The first run leaves no marker. It counts as a crash once a later run has crashed.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from amqp.exceptions import NotFound  # type: ignore[import-untyped]
from kombu.connection import Connection

from celeriac.events import emit
from celeriac.system.forks import ProcessLocal
from celeriac.transports.rabbitmq.alarms import ALARMS
from celeriac.transports.rabbitmq.delays import ACQUIRED_COUNT, DELIVERY_COUNT
from celeriac.transports.rabbitmq.reconnecting import connection_with_timeouts

_MARKER_PREFIX = "celeriac.started."
#: A marker queue expires this long after its last use.
_MARKER_EXPIRY_MS = 7 * 86_400_000
_CONFIRM_TIMEOUT_S = 5.0
#: A consumer timeout looks like a message that was given back, and must not make a task run forever.
_UNSUSPICIOUS_RETURNS = range(5)


def may_have_crashed(message: Any) -> bool:
    """Return whether a message is a redelivery, other than one that workers have only given back."""
    if not message.delivery_info.get("redelivered"):
        return False
    headers = message.headers
    return bool(headers.get(DELIVERY_COUNT)) or headers.get(ACQUIRED_COUNT) not in _UNSUSPICIOUS_RETURNS


class FirstRunCounter:
    """The `CrashCounter` of a message that was only given back. Like any first run, its run leaves no marker."""

    def add(self, task_id: str) -> None: ...
    def remove_latest_start_marker(self, task_id: str) -> None: ...
    def forget(self, task_id: str) -> None: ...


class RabbitMQCrashCounter:
    """Counts worker crashes by task id. Thread-safe and fork-safe.

    If RabbitMQ is unavailable, nothing is counted and one warning is logged.

    Args:
        connect: Returns a new connection to the broker, and accepts `transport_options`.
    """

    def __init__(self, connect: Callable[..., Connection]) -> None:
        self._lock = ProcessLocal(threading.Lock)
        self._connection = ProcessLocal(lambda: connection_with_timeouts(connect))
        self._is_failing = False

    def count(self, message: Any) -> int:
        """Return how many deliveries of a redelivered message ended in a worker crash."""
        task_id = message.headers.get("id")
        if not isinstance(task_id, str) or message.headers.get(DELIVERY_COUNT) == 1:
            return 0
        markers = self._run_on_channel(lambda channel: _declare_marker_queue(channel, task_id).message_count)
        return 1 + markers if markers else 0

    def add(self, task_id: str) -> None:
        """Record that a redelivered task is starting."""

        def publish_start_marker(channel: Any) -> None:
            queue = _declare_marker_queue(channel, task_id).queue
            marker = channel.prepare_message(b"", content_encoding="binary", properties={"delivery_mode": 2})
            channel.basic_publish_confirm(marker, routing_key=queue, confirm_timeout=_CONFIRM_TIMEOUT_S)

        # During a resource alarm the marker would be blocked, and would delay the task that helps to end the alarm.
        if not ALARMS.get().is_server_blocking():
            self._run_on_channel(publish_start_marker)

    def remove_latest_start_marker(self, task_id: str) -> None:
        """Undo the latest `add`, because the worker was stopped and did not crash."""
        self._run_on_channel(lambda channel: channel.basic_get(_MARKER_PREFIX + task_id, no_ack=True))

    def forget(self, task_id: str) -> None:
        """Delete the crash count of a task that has finished."""
        self._run_on_channel(lambda channel: channel.queue_delete(_MARKER_PREFIX + task_id))

    def has_later_start(self, message: Any) -> bool:
        """Return whether a task has more markers than it had once this delivery of it had started."""

        def count_markers(channel: Any) -> int:
            try:
                return channel.queue_declare(_MARKER_PREFIX + task_id, passive=True).message_count
            except NotFound:
                return 0

        task_id, info = message.headers.get("id"), message.delivery_info
        if not isinstance(task_id, str):
            return False
        known = max(info.get("deliveries", 0), 1) if may_have_crashed(message) else 0
        return (self._run_on_channel(count_markers) or 0) > known

    def _run_on_channel(self, action: Callable[[Any], Any]) -> Any:
        """Run `action` on a channel, reconnecting once if necessary. Return None if that fails."""
        with self._lock.get():
            for is_last_attempt in (False, True):
                connection = self._connection.get()
                try:
                    connection.ensure_connection(max_retries=1, interval_start=0)
                    # Closing the channel after a timeout would wait for a second one.
                    channel = connection.channel()
                    result = action(channel)
                    channel.close()
                except Exception as error:
                    self._connection.pop()
                    connection.collect()
                    # After a timeout, the request may still take effect, so it must not be repeated.
                    if is_last_attempt or isinstance(error, TimeoutError):
                        self._report_error(error)
                        break
                else:
                    self._is_failing = False
                    return result
        return None

    def _report_error(self, error: Exception) -> None:
        if not self._is_failing:
            self._is_failing = True
            emit("broker", "rabbitmq.deaths_unknown", error=error)


def _declare_marker_queue(channel: Any, task_id: str) -> Any:
    arguments = {"x-expires": _MARKER_EXPIRY_MS}
    return channel.queue_declare(
        _MARKER_PREFIX + task_id, durable=True, auto_delete=False, arguments=arguments
    )
