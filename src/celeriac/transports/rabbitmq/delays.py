"""Delays at the broker: a worker sends a task back as soon as it sees that it is early.

Since RabbitMQ 4 a worker gets no more messages for those that it holds for later: Celery's workers, which hold them,
stand still once their prefetch is full of such tasks. Here they go through the 28 queues of kombu's native delayed
delivery: in each a message expires after 1, 2, 4 … s, and the bits of the delay say which of them it passes.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from typing import Any
from uuid import uuid4
from weakref import WeakKeyDictionary

from amqp.exceptions import NotFound  # type: ignore[import-untyped]
from kombu.connection import Connection
from kombu.entity import Queue
from kombu.transport.native_delayed_delivery import (
    CELERY_DELAYED_DELIVERY_EXCHANGE,
    MAX_LEVEL,
    MAX_NUMBER_OF_BITS_TO_USE,
    calculate_routing_key,
    declare_native_delayed_delivery_exchanges_and_queues,
    level_name,
)

from celeriac.events import emit
from celeriac.transports.payload import due_at

#: eight years; what is due later still is sent back once more when they are over
_LONGEST_S = 2**MAX_NUMBER_OF_BITS_TO_USE - 1
#: how all of kombu's exchanges for delays begin; the last one that a task passed is named on it
_EXCHANGES = "celery_delayed_"
#: what RabbitMQ notes of earlier delays; a message that it takes for one in a circle would be dropped
_TRAIL = "x-death", "x-first-death-", "x-last-death-", "x-delivery-count", "x-acquired-count"
#: how often a message has gone back to a quorum queue
RETURNS = "x-delivery-count"
#: after so many returns a message is sent anew, so that its queue does not drop it
_RETURNS_MAX = 10


def delayed_route(queue: str) -> tuple[str, str]:
    """Return the exchange from which a queue gets its tasks when they are due, and the key by which it does."""
    # Each bit of the delay is a word of the key.
    return CELERY_DELAYED_DELIVERY_EXCHANGE, "*." * MAX_NUMBER_OF_BITS_TO_USE + queue


def without_trail(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return the headers of a message that is to be sent anew."""
    return {name: value for name, value in headers.items() if not name.startswith(_TRAIL)}


def count_delayed(channel: Any) -> int:
    """Return how many tasks wait for their time, of all queues together: they wait in the same ones.

    The channel is closed by RabbitMQ if none has ever waited.
    """
    try:
        return sum(
            channel.queue_declare(level_name(level), passive=True).message_count
            for level in range(MAX_LEVEL, -1, -1)
        )
    except NotFound:
        return 0


class Delays:
    """Sends tasks back that are not due yet. Thread-safe; each process has connections of its own.

    connect: gives a new connection to the broker. publish: what `SharedPublisher.publish` does, confirmed.
    queue_type: of the queues in which tasks wait, as Celery's own setting says.
    """

    def __init__(
        self, connect: Callable[[], Connection], publish: Callable[..., None], queue_type: Callable[[], str]
    ) -> None:
        self._connect, self._publish, self._queue_type = connect, publish, queue_type
        self._lock = threading.Lock()
        #: queues bound to the exchange of due tasks, by the life of the channel that reads them.
        #: Both end when the queue is deleted.
        self._bound: WeakKeyDictionary[Any, set[str]] = WeakKeyDictionary()

    def send_back(self, message: Any, queue: Queue) -> bool:
        """Have the broker deliver a task again when it is due, and ack it; return False if it is to be run now.

        A task that has gone back to a quorum queue ten times is sent anew as well, before the queue would drop it.
        A crash between the two steps leaves two messages of one task.
        """
        headers = message.headers
        if headers.get("eta") is None and RETURNS not in headers:
            self._name_origin(message, queue)
            return False
        due = due_at(headers, time.time())
        delay_s = 0 if due is None else int(due - time.time())
        returns = headers.get(RETURNS)
        if delay_s < 1 and not (isinstance(returns, int) and returns >= _RETURNS_MAX):
            self._name_origin(message, queue)
            return False
        headers = without_trail(headers)
        try:
            key, exchange = queue.name, ""
            if delay_s >= 1:
                self._bind(queue.name, getattr(message.channel, "life", message.channel))
                key = calculate_routing_key(min(delay_s, _LONGEST_S), queue.name)
                exchange = level_name(MAX_LEVEL)
            self._publish(
                message.body,
                queue=key,
                exchange=exchange,
                headers=headers,
                # Its worker ends an expired task, and says so; the broker would drop it.
                # Another id than that of the message which is acked now: they are no copies of each other.
                properties={name: value for name, value in message.properties.items() if name != "expiration"}
                | {"message_id": str(uuid4())},
                content_type=message.content_type,
                content_encoding=message.content_encoding,
                compression=headers.get("compression"),
            )
        except Exception as error:
            # As stock Celery does it: in the worker, until it is due.
            emit("broker", "rabbitmq.not_delayed", queue=queue.name, error=error)
            return False
        message.ack()
        return True

    def _name_origin(self, message: Any, queue: Queue) -> None:
        """Note which queue a task is of: a retry is then sent to that queue, and it is noticed if it is gone."""
        info = message.delivery_info
        is_its_own = info.get("exchange") == info.get("routing_key") == queue.name
        if is_its_own or str(info.get("exchange")).startswith(_EXCHANGES):
            message.delivery_info |= {"exchange": "", "routing_key": queue.name}

    def _bind(self, queue: str, read_by: Any) -> None:
        with self._lock:
            bound = self._bound.setdefault(read_by, set())
            if queue in bound:
                return
            with self._connect() as connection:
                # Left to connect by itself it would try for ever.
                connection.ensure_connection(max_retries=1, interval_start=0)
                if not bound:
                    declare_native_delayed_delivery_exchanges_and_queues(connection, self._queue_type())
                connection.default_channel.queue_bind(queue, *delayed_route(queue))
            bound.add(queue)
