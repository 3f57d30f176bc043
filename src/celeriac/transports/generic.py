"""The driver for any kombu transport, and the base for brokers that can count messages but not search them."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

from kombu.connection import Connection
from kombu.exceptions import ChannelError

from celeriac.errors import BrokerUnavailable
from celeriac.pending import UnsupportedOperation
from celeriac.plan.brokers import scheme_of
from celeriac.transports.admin import (
    BrokerAdmin,
    ConsumerState,
    MessageLocation,
    MessageMatch,
    QueueState,
)
from celeriac.transports.driver import Driver
from celeriac.transports.settings import BrokerSettings

_TIMEOUT_S = 5.0


class QueueUnavailable(BrokerUnavailable):
    """One queue cannot be read, although the broker responds."""


class GenericDriver(Driver):
    """A driver that uses only kombu's own interface."""

    def open_admin(self, settings: BrokerSettings) -> BrokerAdmin:
        return CountOnlyBrokerAdmin(settings)


class CountOnlyBrokerAdmin:
    """A `BrokerAdmin` that counts messages with passive queue declarations. Subclasses override `read_queues`."""

    is_searchable = False

    def __init__(self, settings: BrokerSettings) -> None:
        self.settings = settings
        self._connection: Any = None

    def queues(self, only: Collection[str] | None = None) -> list[QueueState]:
        if self._connection is not None:
            # The server may have closed an idle connection, so a failure here does not prove an outage.
            with suppress(BrokerUnavailable):
                return self._connect_and_read_queues(only)
        self._connection = self.settings.create_connection(_TIMEOUT_S)
        return self._connect_and_read_queues(only)

    def _connect_and_read_queues(self, only: Collection[str] | None) -> list[QueueState]:
        try:
            self._connection.ensure_connection(max_retries=0)
            return self.read_queues(self._connection, only)
        except Exception as error:  # Each client library has its own exception classes.
            connection, self._connection = self._connection, None
            with suppress(Exception):
                connection.collect(_TIMEOUT_S)
            if isinstance(error, QueueUnavailable):
                raise
            raise broker_unreachable_error(self.settings.url, summarize_error(error)) from error

    def read_queues(self, connection: Connection, only: Collection[str] | None) -> list[QueueState]:
        """Read the state of the queues over an open connection."""
        return [_read_queue_state_passively(connection, name) for name in self.queue_names_to_report(only)]

    def queue_names_to_report(self, only: Collection[str] | None) -> Collection[str]:
        """Return the queues to report."""
        return self.settings.queues if only is None else only

    def consumers(self) -> list[ConsumerState]:
        raise inspection_unsupported_error(self.settings.url)

    def workers_without_lease(self) -> list[str]:
        raise inspection_unsupported_error(self.settings.url)

    def find(self, task_id: str, queue: str | None = None) -> MessageLocation | None:
        raise inspection_unsupported_error(self.settings.url)

    def iter_messages(self, text: str = "") -> Iterator[MessageMatch]:
        raise inspection_unsupported_error(self.settings.url)

    def search_messages(self, text: str, at_most: int = 100) -> list[MessageMatch]:
        raise inspection_unsupported_error(self.settings.url)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.release()


def _read_queue_state_passively(connection: Connection, queue: str) -> QueueState:
    # Use one channel per queue, because AMQP closes the channel if the queue does not exist.
    with connection.channel() as channel:
        try:
            reply = channel.queue_declare(queue=queue, passive=True)
        except ChannelError as error:
            if str(error.reply_code) != "404" or is_node_down_error(error):
                raise
            return QueueState(name=queue, ready=0, consumers=0)
    return QueueState(name=queue, ready=int(reply.message_count), consumers=int(reply.consumer_count))


def is_node_down_error(error: Exception) -> bool:
    """Return whether RabbitMQ's "not found" error is about a queue that exists on an unreachable node."""
    return any(phrase in str(error) for phrase in ("is down or inaccessible", "due to timeout"))


def summarize_error(error: BaseException) -> str:
    """Return the first line of an exception's message, or its class name if it has none."""
    return str(error).strip().partition("\n")[0] or type(error).__name__


def broker_unreachable_error(url: str, reason: str) -> BrokerUnavailable:
    """Build the error for a broker that does not respond."""
    return BrokerUnavailable(
        "BROKER-013",
        f"the broker cannot be reached: {reason}",
        at=url,
        fix="start it, or name another: [celeriac].broker, CELERY_BROKER_URL",
    )


def inspection_unsupported_error(url: str) -> UnsupportedOperation:
    """Build the error for a broker that cannot list its messages or consumers."""
    scheme = scheme_of(url)
    return UnsupportedOperation(
        "BROKER-012",
        f'queues of a "{scheme}" broker cannot be inspected.',
        known=("sqlite", "postgresql", "redis"),
        fix="use the broker's own tools, or `celery -A … inspect`",
    )
