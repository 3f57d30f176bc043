"""The `RunIdStore` of RabbitMQ: a queue that is named after the task, with one message for each run id."""

from collections.abc import Iterator
from contextlib import contextmanager

from amqp.basic_message import Message as AmqpMessage
from amqp.channel import Channel as AmqpChannel
from amqp.exceptions import NotFound, RecoverableConnectionError
lazy from kombu.connection import Connection
lazy from kombu.transport.pyamqp import Channel

from celeriac.system.backoff import Backoff
from celeriac.transports.driver import RUN_IDS_KEPT_S
from celeriac.transports.rabbitmq.alarms import ALARMS

_PREFIX = "celeriac.started."
#: Without a type, a virtual host whose default is "quorum" would start a Raft group for each task.
_ARGUMENTS = {"x-expires": RUN_IDS_KEPT_S * 1000, "x-queue-type": "classic"}
_CONFIRM_TIMEOUT_S = 5.0


class RabbitMQRunIds:
    """Stores run ids through a kombu connection. The empty markers of 0.2 are read as runs that died with a worker."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def read(self, queue: str, task_id: str) -> set[str]:
        with self._open_channel() as channel:
            markers = _fetch_markers(channel, task_id)
        return {_run_id_of(marker) or f"1{number:015x}" for number, marker in enumerate(markers, 1)}

    def add(self, queue: str, task_id: str, run_id: str) -> None:
        # The marker would be blocked, and would delay a task that helps to end the alarm.
        if ALARMS.get().is_server_blocking():
            raise RecoverableConnectionError("RabbitMQ is blocking publishers")
        with self._open_channel() as channel:
            name = _PREFIX + task_id
            channel.queue_declare(name, durable=True, auto_delete=False, arguments=_ARGUMENTS)
            marker = channel.prepare_message(
                run_id.encode(), content_encoding="binary", properties={"delivery_mode": 2}
            )
            channel.basic_publish_confirm(marker, routing_key=name, confirm_timeout=_CONFIRM_TIMEOUT_S)

    def remove(self, queue: str, task_id: str, run_id: str) -> bool:
        # A worker that reads the queue hides its messages for a moment, so a missing run id is looked for again.
        for _ in Backoff(0.08, 0.2).attempts(3):
            with self._open_channel() as channel:
                found = [
                    marker for marker in _fetch_markers(channel, task_id) if _run_id_of(marker) == run_id
                ]
                for marker in found:
                    channel.basic_ack(marker.delivery_tag)
            if found:
                return True
        return False

    def clear(self, queue: str, task_id: str) -> None:
        with self._open_channel() as channel:
            channel.queue_delete(_PREFIX + task_id)

    @contextmanager
    def _open_channel(self) -> Iterator[Channel]:
        """Yield a channel whose end returns the fetched markers. After an error, the caller drops the connection."""
        channel = self._connection.channel()
        yield channel
        channel.close()


def _fetch_markers(channel: AmqpChannel, task_id: str) -> list[AmqpMessage]:
    try:
        return list(iter(lambda: channel.basic_get(_PREFIX + task_id), None))
    except NotFound as error:
        # RabbitMQ has the same code for a queue whose node is down.
        if "no queue" not in str(error):
            raise
        return []


def _run_id_of(marker: AmqpMessage) -> str:
    body = marker.body
    return body if isinstance(body, str) else bytes(body).decode(errors="replace")
