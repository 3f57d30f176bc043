"""Publishing to RabbitMQ with a confirmation for every message."""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from amqp import Channel
from amqp.basic_message import Message as AmqpMessage
from amqp.exceptions import RecoverableConnectionError

from celeriac.system import silence
from celeriac.system.deadlines import size_allowance_s
from celeriac.transports.driver import ChannelExtensions

if TYPE_CHECKING:
    from celeriac.internals.amqp import AddressedMessage, Connection, ReopenableChannel

_BLOCKED = "RabbitMQ is blocking publishers because of a memory or disk alarm"
_UNCONFIRMED = "RabbitMQ did not confirm the messages in time"
#: While this is set, a publisher that RabbitMQ blocks calls it with the reason, and waits for the end of the alarm.
ON_BLOCKED: ContextVar[Callable[[str], None] | None] = ContextVar("celeriac-on-blocked", default=None)


class PartlyRejected(Exception):
    """RabbitMQ rejected some messages of a batch and accepted the others.

    Attributes:
        places: The indexes of the rejected messages.
        lacks_queue: Whether any of them had no queue.
    """

    def __init__(self, places: Sequence[int], why: str, *, lacks_queue: bool = False) -> None:
        super().__init__(why)
        self.places = tuple(places)
        self.lacks_queue = lacks_queue


class Unroutable(LookupError):
    """An exchange has no queue for a mandatory message."""


def returns_unroutable_messages(channel: object) -> bool:
    """Return whether a channel speaks AMQP, in which a missing queue is reported only for a mandatory message."""
    return isinstance(channel, Channel)


def has_publisher_confirms(channel: Any) -> bool:
    """Return whether a channel must publish with the functions of this module."""
    is_ours = returns_unroutable_messages(channel) and isinstance(channel, ChannelExtensions)
    return is_ours and bool(channel.connection.confirm_publish)


def publish_to_exchange(
    channel: ReopenableChannel, message: AmqpMessage, arguments: Mapping[str, Any], *, is_task: bool
) -> None:
    """Publish one message to an exchange, and wait for the confirmation.

    Raises:
        Unroutable: If the message is mandatory and no queue is bound for it.
        PartlyRejected: If a queue rejects a task.
    """
    try:
        publish_and_await_confirms(channel, [(message, arguments)])
    except PartlyRejected as refused:
        if refused.lacks_queue:
            raise Unroutable(f'exchange "{arguments["exchange"]}" has no queue for the message') from None
        # RabbitMQ rejects a command or an event if any subscriber's node is down. The other subscribers have it.
        if is_task:
            raise


def publish_to_queue(
    channel: ReopenableChannel, message: AmqpMessage, arguments: Mapping[str, Any], declare: Sequence[Any]
) -> None:
    """Publish one message to a queue, declaring the entities in `declare` again if the queue has been deleted.

    Raises:
        PartlyRejected: If the queue is full.
        RecoverableConnectionError: If the queue still does not exist.
    """
    try:
        publish_and_await_confirms(channel, [(message, arguments)])
    except PartlyRejected as refused:
        if not refused.lacks_queue:
            raise
        for entity in declare:
            entity(channel).declare()
        try:
            publish_and_await_confirms(channel, [(message, arguments)])
        except PartlyRejected as second_refusal:
            if not second_refusal.lacks_queue:
                raise
            raise RecoverableConnectionError(str(second_refusal)) from None


def publish_and_await_confirms(channel: ReopenableChannel, messages: Sequence[AddressedMessage]) -> None:
    """Publish messages, each with its arguments for `basic_publish`, and wait for all confirmations.

    The messages use a dedicated channel of the same connection. After a connection error, their status is unknown.

    Raises:
        PartlyRejected: If a queue is full or does not exist.
    """
    connection = channel.connection
    connection.process_available_frames()
    if connection.is_blocked:
        raise RecoverableConnectionError(_BLOCKED)
    confirms = vars(connection).pop("answers", None) or PublisherConfirmChannel(connection)
    confirms.publish(messages)
    if confirms.returned:
        # In RabbitMQ 3.10, a channel that has used a deleted quorum queue cannot publish to its successor.
        confirms.close()
        refused = confirms.refused | _indexes_of_messages_to_resend(messages, confirms.returned)
        names = ", ".join(sorted(key for _, key in confirms.returned))
        raise PartlyRejected(sorted(refused), f"there is no queue {names}", lacks_queue=True)
    # A channel that has failed is not reused, because late confirmations could still arrive on it.
    connection.answers = confirms
    if confirms.refused:
        raise PartlyRejected(sorted(confirms.refused), "the queue is full, or rejected the message")


class PublisherConfirmChannel:
    """A channel in confirm mode, with the outcome of its latest batch.

    Attributes:
        refused: The indexes of the rejected messages.
        returned: The bodies of the unroutable messages, by exchange and routing key.
    """

    def __init__(self, connection: Connection) -> None:
        self.refused: set[int] = set()
        self.returned: dict[tuple[str, str], set[bytes]] = {}
        self._channel = connection.channel()
        #: RabbitMQ numbers a channel's messages from 1.
        self._unconfirmed: set[int] = set()
        self._sent = 0
        self._lowest_unconfirmed = 1
        events = self._channel.events
        events["basic_ack"].add(self._on_ack)
        events["basic_nack"].add(self._on_nack)
        events["basic_return"].add(self._on_return)
        self._channel.confirm_select()

    def publish(self, messages: Sequence[AddressedMessage]) -> None:
        """Publish a batch and wait for all confirmations."""
        self.refused, self.returned = set(), {}
        self._first = self._sent + 1
        self._sent += len(messages)
        self._unconfirmed = set(range(self._first, self._sent + 1))
        self._channel.publish_messages_buffered(messages)
        connection = self._channel.connection
        arguments = messages[0][1] if messages else {}
        timeout_s = arguments.get("confirm_timeout") or arguments.get("timeout")
        if not timeout_s:
            timeout_s = connection.read_timeout and connection.read_timeout + size_allowance_s()
        if silence.is_given_up(connection.host):
            timeout_s = silence.STOPPING_TIMEOUT_S
        started_at, was_blocked = time.monotonic(), False
        while self._unconfirmed:
            if connection.is_blocked and not was_blocked:
                # RabbitMQ stores these messages when the alarm ends, so sending them again would duplicate them.
                was_blocked, timeout_s = True, connection.blocked_timeout_s or timeout_s
                if (on_blocked := ON_BLOCKED.get()) is not None:
                    on_blocked(_BLOCKED)
                    timeout_s = None
            remaining_s = None if timeout_s is None else started_at + timeout_s - time.monotonic()
            if remaining_s is not None and remaining_s <= 0:
                if not was_blocked:
                    silence.record_timeout(connection.host)
                raise RecoverableConnectionError(_BLOCKED if was_blocked else _UNCONFIRMED)
            with suppress(TimeoutError):
                connection.drain_events(timeout=remaining_s)
        silence.record_reply(connection.host)

    def close(self) -> None:
        """Close the channel."""
        self._channel.close()

    def _on_ack(self, tag: int, multiple: bool) -> set[int]:
        confirmed = {tag}
        if multiple:
            confirmed = self._unconfirmed.intersection(range(self._lowest_unconfirmed, tag + 1))
            self._lowest_unconfirmed = tag + 1
        self._unconfirmed -= confirmed
        return confirmed

    def _on_nack(self, tag: int, multiple: bool) -> None:
        self.refused.update(index - self._first for index in self._on_ack(tag, multiple))

    def _on_return(self, why: Exception, exchange: str, key: str, message: AmqpMessage) -> None:
        self.returned.setdefault((exchange, key), set()).add(_body_bytes(message))


def _indexes_of_messages_to_resend(
    messages: Sequence[AddressedMessage], returned: Mapping[tuple[str, str], Collection[bytes]]
) -> set[int]:
    """Return the indexes of the messages that were lost with a deleted queue.

    These are the last returned message for each destination and all earlier ones, which were deleted with the queue.
    """
    refused: set[int] = set()
    sent = {_body_bytes(message) for message, _ in messages}
    lost_destinations: set[tuple[str, str]] = set()
    for number, (message, arguments) in reversed(list(enumerate(messages))):
        destination = arguments["exchange"], arguments["routing_key"]
        bodies = returned.get(destination) if arguments["mandatory"] else None
        if bodies and (_body_bytes(message) in bodies or not sent.issuperset(bodies)):
            lost_destinations.add(destination)
        if destination in lost_destinations:
            refused.add(number)
    return refused


def _body_bytes(message: AmqpMessage) -> bytes:
    body = message.body
    return body.encode() if isinstance(body, str) else bytes(body)
