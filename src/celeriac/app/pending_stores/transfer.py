"""Transfer of queued messages from one broker to another.

Each message is fetched under a lease, published, and then acknowledged. An interrupted transfer can be repeated,
and a target that deduplicates messages receives each of them once.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from hashlib import sha1
from typing import Any

from kombu.connection import Connection
from kombu.entity import Queue
from kombu.exceptions import KombuError
from kombu.message import Message
from kombu.messaging import Consumer
lazy from celery import Celery

from celeriac.app.pending_stores.revoking import FetchedKombuMessage
from celeriac.deadletters.publisher import dead_letter_queue
from celeriac.errors import BrokerUnavailable, CeleriacError
from celeriac.message import TaskMessage
from celeriac.message.codec import body_to_bytes, republishable
from celeriac.publish.shared import SharedPublisher
from celeriac.transports.driver import EditableChannel
from celeriac.transports.generic import summarize_error
from celeriac.transports.payload import remove_delivery_history_headers
from celeriac.units import format_count
from celeriac.worker.crashes import unfinished_delivery_count

_BATCH_SIZE = 500
#: The broker is asked whether the queues are empty when no message has arrived for this long.
_IDLE_S = 1.0
#: How long the broker may count messages without delivering any. The counts of SQS can lag by a minute.
_STALLED_S = 90.0


def move_messages_between_brokers(
    source: Celery, target: Celery, queues: Sequence[str], count: Callable[[], int]
) -> Iterator[Mapping[str, int]]:
    """Move the unreserved messages of some queues, and yield the size of each batch by queue.

    This ends when `count`, the source's own count of those messages, is zero.

    Raises:
        BrokerError: If either broker is unavailable, the source stops delivering, or a queue of the target is full.
    """
    connection: Any = source.connection_for_read()
    connection.transport_options = {**connection.transport_options, "takes_early": True}
    with closing(SharedPublisher(target)) as publisher:
        errors: tuple[type[BaseException], ...] = (
            KombuError,
            *publisher.broker_error_types,
            *connection.connection_errors,
            *connection.channel_errors,
        )
        try:
            if not publisher.capabilities.makes_queues:
                _declare_queues(target, [name for name in queues if not publisher.has_queue(name)])
            connection.ensure_connection(max_retries=0)
            with connection:
                for batch in _consume_messages_in_batches(connection, queues, count):
                    deduplicates = publisher.capabilities.stores_once
                    publisher.publish_all(
                        [
                            _copy_message_for_target_broker(fetched, deduplicates=deduplicates)
                            for fetched in batch
                        ]
                    )
                    for fetched in batch:
                        fetched.message.ack()
                    yield Counter(fetched.queue for fetched in batch)
        except CeleriacError:
            raise
        except errors as error:
            raise BrokerUnavailable(
                "BROKER-642",
                f"the move was interrupted: {summarize_error(error).rstrip('.')}. No task was lost.",
                fix="check that both brokers are running, then repeat the command",
            ) from error


def _declare_queues(app: Celery, queues: Sequence[str]) -> None:
    with app.connection_for_write() as connection:
        for name in queues:
            queue = app.amqp.queues.get(name) or dead_letter_queue(app, name)
            queue(connection.default_channel).declare()


def _consume_messages_in_batches(
    connection: Connection, queues: Sequence[str], count: Callable[[], int]
) -> Iterator[list[FetchedKombuMessage]]:
    batch: list[FetchedKombuMessage] = []

    def add_message_to_batch(queue: str, message: Message) -> None:
        batch.append(FetchedKombuMessage.of(message, queue))

    delivered_at = time.monotonic()
    while True:
        # Brokers do not count the messages that are on their way. Those of RabbitMQ arrive before it confirms the
        # cancellation, and the others are given back when the channel closes.
        with closing(connection.channel()) as channel:
            channel.basic_qos(0, _BATCH_SIZE, False)
            with ExitStack() as consumers:
                # A message names only its routing key, so each queue needs its own consumer.
                for name in queues:
                    queue, add = Queue(name, no_declare=True), partial(add_message_to_batch, name)
                    consumers.enter_context(Consumer(channel, [queue], on_message=add, auto_declare=False))
                idle_since = time.monotonic()
                while True:
                    _receive_batch(connection, channel, queues, batch)
                    if batch:
                        yield batch.copy()
                        batch.clear()
                        idle_since = delivered_at = time.monotonic()
                    elif time.monotonic() - idle_since >= _IDLE_S:
                        if not _has_more(count, delivered_at):
                            break
                        idle_since = time.monotonic()
            if batch:
                yield batch.copy()
                batch.clear()
                delivered_at = time.monotonic()
                continue
        if not _has_more(count, delivered_at):
            return


def _receive_batch(
    connection: Connection, channel: Any, queues: Sequence[str], batch: list[FetchedKombuMessage]
) -> None:
    """Let the consumers fill `batch`, until it is full or no message arrives."""
    if isinstance(channel, EditableChannel):
        for name in queues:
            channel.make_delayed_messages_ready(name, _BATCH_SIZE)
    with suppress(TimeoutError):
        while len(batch) < _BATCH_SIZE:
            connection.drain_events(timeout=0.1)


def _has_more(count: Callable[[], int], delivered_at: float) -> bool:
    """Return whether the source has messages left, and raise if it has stopped delivering them."""
    left = count()
    if left and time.monotonic() - delivered_at >= _STALLED_S:
        raise BrokerUnavailable(
            "BROKER-662",
            f"it reports {format_count(left, 'waiting message')}, but has delivered none for {_STALLED_S:.0f} seconds",
            fix="check the broker's health, stop the workers that still use it, then repeat the command",
        )
    return left > 0


def _copy_message_for_target_broker(fetched: FetchedKombuMessage, *, deduplicates: bool) -> TaskMessage:
    message = fetched.message
    headers = remove_delivery_history_headers(message.headers or {})
    body = body_to_bytes(message.body)
    moved = TaskMessage(headers=headers)
    moved.moves = (moved.moves or 0) + 1
    if deduplicates:
        identity = repr((fetched.queue, message.delivery_info.get("sent_as"), repr(headers))).encode() + body
        moved.once = f"move:{sha1(identity, usedforsecurity=False).hexdigest()}"
    if message.delivery_info.get("redelivered") and moved.is_task:
        # The new broker counts deliveries from zero, and the result backend would take the next run for an earlier one.
        moved.crashes += unfinished_delivery_count(message)
    # kombu has decompressed the body, unless it reports an error.
    compression = None if message.errors else headers.get("compression")
    return republishable(
        body,
        fetched.queue,
        headers,
        message.properties or {},
        message.content_type,
        message.content_encoding,
        compression,
    )
