"""Encoded messages, and their publishing in batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from kombu.exceptions import OperationalError

from celeriac.publish.confirmed import publish_and_await_confirms, publish_to_exchange, publish_to_queue

#: The limits of one batch. The server does nothing else while it stores a batch.
MAX_BATCH_MESSAGES = 1000
MAX_BATCH_BYTES = 4 * 1024 * 1024
OnPublished = Callable[[], None]


class EncodedMessage(NamedTuple):
    """An encoded message that is ready to publish.

    Attributes:
        body: Bytes, or text if the serializer produces text.
        headers: The headers, in the form that kombu's channels expect.
        properties: The properties, likewise. A channel may add its own entries, so retries must reuse the same
            dict.
        declare: The entities that must exist before it is published.
        chord: The chord's body, if this is a header task.
        done: Called after the message has been published.
    """

    body: Any
    priority: int
    content_type: str
    content_encoding: str
    headers: dict[str, Any]
    properties: dict[str, Any]
    exchange: str
    routing_key: str
    declare: Sequence[Any]
    arguments: dict[str, Any]
    chord: Any = None
    done: OnPublished | None = None

    @property
    def task_id(self) -> str | None:
        """The task id of a protocol 2 message, or None."""
        task_id = self.headers.get("id")
        return task_id if isinstance(task_id, str) else None

    @property
    def is_task(self) -> bool:
        """Whether this is a task. Events, commands and replies are useless if they are delivered late."""
        return "task" in self.headers and "id" in self.headers

    @property
    def queue(self) -> str:
        """The destination queue, as far as the sender can determine it."""
        return self.routing_key or self.exchange

    @property
    def size_bytes(self) -> int:
        """The approximate size on the wire."""
        return len(self.body) + 1024


def split_into_batches(messages: Iterable[EncodedMessage]) -> list[list[EncodedMessage]]:
    """Split messages into batches, keeping their order. An oversized message gets its own batch."""
    batches: list[list[EncodedMessage]] = []
    free_bytes = 0
    for message in messages:
        size = message.size_bytes
        if not batches or len(batches[-1]) >= MAX_BATCH_MESSAGES or size > free_bytes:
            batches.append([])
            free_bytes = MAX_BATCH_BYTES
        batches[-1].append(message)
        free_bytes -= size
    return batches


def publish_batch(
    channel: Any, messages: Sequence[EncodedMessage], declare: Callable[[Any, Any], None]
) -> None:
    """Publish one batch. This is atomic on Celeriac's own transports.

    `declare` declares an entity unless that has already been done. Errors from the channel propagate.

    Raises:
        PartlyRejected: If the broker accepted only some of the messages.
    """
    if channel.connection is None:
        # RabbitMQ closes the connection after an invalid message. This error makes the publisher reconnect.
        raise OperationalError("the broker has closed the connection")
    if len(messages) == 1:
        _publish_single_message(channel, messages[0], declare)
        return
    for entity in {id(entity): entity for message in messages for entity in message.declare}.values():
        declare(channel, entity)
    routed_messages = list(_pair_messages_with_publish_arguments(channel, messages))
    if _has_publisher_confirms(channel):
        publish_and_await_confirms(channel, routed_messages)
        return
    if hasattr(channel, "create_publish_batch") and channel.supports_batch_publish:
        batch = channel.create_publish_batch(max_size=len(messages) + 1)
        try:
            for message, arguments in routed_messages:
                batch.publish(message, **arguments)
            batch.flush()
        finally:
            batch.close()
        return
    for message, arguments in routed_messages:
        channel.basic_publish(message, **arguments)


def _publish_single_message(
    channel: Any, message: EncodedMessage, declare: Callable[[Any, Any], None]
) -> None:
    for entity in message.declare:
        declare(channel, entity)
    built, arguments = _to_channel_message(channel, message), _basic_publish_arguments(channel, message)
    if not _has_publisher_confirms(channel):
        channel.basic_publish(built, **arguments)
    elif not message.exchange:
        publish_to_queue(channel, built, arguments, message.declare)
    else:
        publish_to_exchange(channel, built, arguments, is_task=message.is_task)


def _has_publisher_confirms(channel: Any) -> bool:
    """Return whether this is a RabbitMQ channel with publisher confirms."""
    return hasattr(channel, "publish_messages_buffered") and bool(channel.connection.confirm_publish)


def _pair_messages_with_publish_arguments(
    channel: Any, messages: Sequence[EncodedMessage]
) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield each message in the channel's format with its route, reusing the previous route where possible."""
    last: EncodedMessage | None = None
    arguments: dict[str, Any] = {}
    for message in messages:
        if (
            last is None
            or message.declare is not last.declare
            or message.arguments is not last.arguments
            or message.routing_key != last.routing_key
            or message.exchange != last.exchange
        ):
            last, arguments = message, _basic_publish_arguments(channel, message)
        yield _to_channel_message(channel, message), arguments


def _basic_publish_arguments(channel: Any, message: EncodedMessage) -> dict[str, Any]:
    """Return the arguments of `basic_publish`. On RabbitMQ, direct sends are mandatory, to detect a missing queue."""
    arguments = {"exchange": message.exchange, "routing_key": message.routing_key, **message.arguments}
    if not message.exchange and hasattr(channel, "confirm_select"):
        arguments["mandatory"] = True
        if any(_has_exchange_named_after_queue(entity, message.routing_key) for entity in message.declare):
            # Use the queue's own exchange, so that tasks can be redirected while the queue is being recreated.
            arguments["exchange"] = message.routing_key
    return arguments


def _has_exchange_named_after_queue(entity: Any, name: str) -> bool:
    exchange = getattr(entity, "exchange", None)
    return exchange is not None and name == entity.name == exchange.name == entity.routing_key


def _to_channel_message(channel: Any, message: EncodedMessage) -> Any:
    return channel.prepare_message(
        message.body,
        message.priority,
        message.content_type,
        message.content_encoding,
        message.headers,
        message.properties,
    )
