"""Publishing helpers for drivers: outgoing messages, batches and waiting for a full queue."""

import random
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from kombu.exceptions import InconsistencyError
from kombu.transport.virtual.exchange import TopicExchange

from celeriac.errors import BrokerError, QueueFull
from celeriac.message import full_queues
from celeriac.system.deadlines import time_left_s
from celeriac.transports.payload import KombuPayload

#: How long a sender waits for a full queue, unless the transport option `send_within` is set.
FULL_QUEUE_TIMEOUT_S = 30.0


class Unroutable(BrokerError, InconsistencyError):  # type: ignore[misc]  # Both have a `code`.
    """No queue is bound for the message, so it was not sent."""

    sent_nothing = True


def is_reply_exchange(exchange: str) -> bool:
    """Return whether an exchange carries remote control replies, which are dropped if their caller has left."""
    return exchange.startswith("reply.") and exchange.endswith(".pidbox")


def unroutable_error(exchange: str, routing_key: str, bound: Sequence[tuple[str, str]]) -> Unroutable:
    """Return the error for an unroutable message. `bound` lists the exchange's routing keys and queues."""
    return Unroutable(
        "BROKER-011",
        f'no queue is bound to exchange "{exchange}" with routing key "{routing_key}".',
        known=sorted({f"{key} → {queue}" for key, queue in bound}),
        fix="declare the queue before sending to its exchange",
    ).ending_with("Nothing was sent.")


def queue_full_error(queue: str, length: int, max_length: int | None) -> QueueFull:
    """Return the error for a queue that has reached its `max_length`."""
    return QueueFull(
        "BROKER-010",
        f'queue "{queue}" is full: it holds {length} of {max_length} messages.',
        queue=queue,
        fix="send again later, start more workers, or raise max_length",
    ).ending_with("Nothing was sent.")


def queue_too_small_error(queue: str, count: int, max_length: int) -> QueueFull:
    """Return the error for a batch that would not fit even into the empty queue."""
    return QueueFull(
        "BROKER-010",
        f'queue "{queue}" can never take these {count} tasks: they are stored all or none, '
        f"and its max_length is {max_length}.",
        queue=queue,
        fix=f"send at most {max_length} tasks at a time, or raise max_length",
    ).ending_with("Nothing was sent.")


class OutgoingMessage(NamedTuple):
    """A kombu payload to publish. `type` is the exchange type that the sender declared."""

    message: KombuPayload
    exchange: str
    routing_key: str
    type: str | None

    @property
    def is_subject_to_max_length(self) -> bool:
        """Whether a full queue may reject this message. See `message.full_queues`."""
        return full_queues.is_subject_to_max_length(self.message["headers"] or {})

    @property
    def is_persistent(self) -> bool:
        """Whether the message must survive a power failure (AMQP delivery mode 2)."""
        return self.message["properties"].get("delivery_mode") != 1


_TOPICS = TopicExchange(None)


def find_queues_matching_bindings(
    message: OutgoingMessage, exchange_type: str, bound: Sequence[tuple[str, str]]
) -> list[str]:
    """Return the queues that a message is routed to, given its exchange's routing keys and queues.

    Raises:
        Unroutable: If a direct exchange has no matching queue. Topic and fanout exchanges may have none.
    """
    if exchange_type == "fanout":
        return sorted({queue for _, queue in bound})
    if exchange_type == "topic":
        table = [(key, _TOPICS.key_to_pattern(key), queue) for key, queue in bound]
        return sorted(_TOPICS.lookup(table, message.exchange, message.routing_key, None))
    names = sorted({queue for key, queue in bound if key == message.routing_key})
    if not names and not is_reply_exchange(message.exchange):
        raise unroutable_error(message.exchange, message.routing_key, bound)
    return names


class BlockingQueueFull(Exception):
    """Raised when a queue with `when_full = "block"` is full. Nothing was stored, and the sender should retry."""

    def __init__(self, error: QueueFull) -> None:
        super().__init__(str(error))
        self.error = error


def retry_while_queue_full[Sent](store: Callable[[], Sent], timeout_s: float = FULL_QUEUE_TIMEOUT_S) -> Sent:
    """Call `store`, and retry while it raises `BlockingQueueFull`.

    Raises:
        QueueFull: If the queue is still full after `timeout_s`, or at the current deadline.
    """
    deadline = None
    while True:
        try:
            return store()
        except BlockingQueueFull as full:
            now = time.monotonic()
            deadline = deadline or now + time_left_s(timeout_s)
            if now >= deadline:
                raise full.error from None
            time.sleep(random.uniform(0.02, 0.06))  # noqa: S311 - spreads waiters, guards nothing


class BatchSender(Protocol):
    """Stores batches of messages."""

    def send(self, outgoing: Sequence[OutgoingMessage]) -> None:
        """Store all messages or none."""
        ...


class PublishBatch:
    """The implementation of kombu's `Producer.batch`. If a flush fails, none of its messages were sent."""

    def __init__(self, channel: Any, sender: BatchSender, max_size: int) -> None:
        self.channel = channel
        self._sender = sender
        self._max_size = max_size
        self._unsent: list[OutgoingMessage] = []

    def publish(self, message: KombuPayload, exchange: str = "", routing_key: str = "", **_: object) -> None:
        self._unsent.append(self.channel.build_outgoing_message(message, exchange, routing_key))
        if len(self._unsent) >= self._max_size:
            self.flush()

    def flush(self) -> None:
        waiting, self._unsent = self._unsent, []
        if waiting:
            self._sender.send(waiting)

    def discard(self) -> None:
        self._unsent.clear()

    def close(self) -> None:
        self._unsent.clear()
