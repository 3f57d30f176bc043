"""Transfer of queued messages from one broker to another.

Each message is fetched under a lease, published, and then acknowledged. An interrupted transfer can be repeated,
and a target that deduplicates messages receives each of them once.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from hashlib import sha1
from typing import TYPE_CHECKING, Any

from kombu.entity import Queue
from kombu.exceptions import KombuError
from kombu.messaging import Consumer

from celeriac.app.pending.revoking import FetchedKombuMessage
from celeriac.deadletters.publisher import dead_letter_queue
from celeriac.errors import BrokerUnavailable, CeleriacError
from celeriac.message import TaskMessage
from celeriac.message.codec import body_to_bytes, republishable
from celeriac.publish.shared import SharedPublisher
from celeriac.transports.driver import EditableChannel
from celeriac.transports.generic import summarize_error
from celeriac.transports.payload import remove_delivery_history_headers

if TYPE_CHECKING:
    from celery import Celery

_BATCH_SIZE = 500
#: The queues count as empty when no message has arrived for this long.
_IDLE_S = 1.0


def move_messages_between_brokers(
    source: Celery, target: Celery, queues: Sequence[str]
) -> Iterator[Mapping[str, int]]:
    """Move the unreserved messages of some queues, and yield the size of each batch by queue.

    Raises:
        BrokerError: If either broker is unavailable, or a queue of the target is full.
    """
    connection: Any = source.connection_for_read()
    connection.transport_options = {**connection.transport_options, "takes_early": True}
    with closing(SharedPublisher(target)) as publisher:
        errors = (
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
                for batch in _consume_messages_in_batches(connection, queues):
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


def _declare_queues(app: Any, queues: Sequence[str]) -> None:
    with app.connection_for_write() as connection:
        for name in queues:
            queue = app.amqp.queues.get(name) or dead_letter_queue(app, name)
            queue(connection.default_channel).declare()


def _consume_messages_in_batches(
    connection: Any, queues: Sequence[str]
) -> Iterator[list[FetchedKombuMessage]]:
    channel = connection.default_channel
    channel.basic_qos(0, _BATCH_SIZE, False)
    batch: list[FetchedKombuMessage] = []

    def add_message_to_batch(queue: str, message: Any) -> None:
        batch.append(FetchedKombuMessage.of(message, queue))

    with ExitStack() as consumers:
        # A message names only its routing key, so each queue needs its own consumer.
        for name in queues:
            queue = Queue(name, no_declare=True)
            consumers.enter_context(
                Consumer(channel, [queue], on_message=partial(add_message_to_batch, name), auto_declare=False)
            )
        idle_since = time.monotonic()
        while time.monotonic() - idle_since < _IDLE_S:
            if isinstance(channel, EditableChannel):
                for name in queues:
                    channel.make_delayed_messages_ready(name, _BATCH_SIZE)
            with suppress(TimeoutError):
                while len(batch) < _BATCH_SIZE:
                    connection.drain_events(timeout=0.1)
            if batch:
                yield batch.copy()
                batch.clear()
                idle_since = time.monotonic()


def _copy_message_for_target_broker(fetched: FetchedKombuMessage, *, deduplicates: bool) -> TaskMessage:
    message = fetched.message
    headers = remove_delivery_history_headers(message.headers or {})
    body = body_to_bytes(message.body)
    if deduplicates:
        moved, stored_as = TaskMessage(headers=headers), message.delivery_info.get("sent_as")
        if stored_as is None:
            moved.moves = (moved.moves or 0) + 1
        identity = repr((fetched.queue, stored_as, repr(headers))).encode() + body
        moved.once = f"move:{sha1(identity, usedforsecurity=False).hexdigest()}"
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
