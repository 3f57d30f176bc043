"""The `QueueRebuilder` for RabbitMQ, where a queue's type, length limit and priorities cannot be changed in place."""

import math
import time
from collections.abc import Callable
from contextlib import suppress

from amqp.basic_message import Message as AmqpMessage
from amqp.exceptions import NotFound, PreconditionFailed
from amqp.protocol import queue_declare_ok_t
lazy from kombu.connection import Connection
lazy from kombu.entity import Queue

from celeriac.errors import BrokerError
from celeriac.transports.confirmed import PartlyRejected, publish_and_await_confirms
from celeriac.transports.payload import remove_delivery_history_headers
from celeriac.transports.rabbitmq.delay_queues import delay_exit_exchange_and_binding_key
from celeriac.transports.rabbitmq.management import queue_type, unacked_counts

_TEMPORARY_PREFIX = "celeriac.rebuild."
#: RabbitMQ updates its count of unacknowledged messages every five seconds by default.
_STATISTICS_DELAY_S = 6.0
#: How long an idle worker may keep consuming from a paused queue.
_PAUSE_TIMEOUT_S = 60.0
_POLL_S = 0.25
#: The time allowed for messages to get from an exchange to a queue. Deleting the queue earlier would lose them.
_ROUTING_DELAY_S = 1.0
_BATCH_SIZE = 500
#: Deleting the empty queue fails whenever a message arrives first.
_MAX_DELETE_ATTEMPTS = 1000
#: Properties for which RabbitMQ would reject or drop a republished message.
_OMITTED_PROPERTIES = ("user_id", "expiration")

Route = tuple[str, str]


def _require_classic_queue(api: str, connection: Connection, queue: str) -> None:
    kind = queue_type(api, connection.virtual_host or "/", queue)
    if kind != "classic":
        raise BrokerError(
            "BROKER-023",
            f'"{queue}" is a {kind} queue, which cannot be deleted without the risk of losing new tasks.',
            fix=f'write type = "{kind}" in [queues.{queue}], or delete it while nothing is publishing to it',
        )


def is_interrupted(connection: Connection, entity: Queue) -> bool:
    """Return whether an earlier rebuild has left its temporary queue."""
    return _declare_queue_passively(connection, _TEMPORARY_PREFIX + entity.name) is not None


def _declare_queue_passively(connection: Connection, queue: str) -> queue_declare_ok_t | None:
    """Return the reply to a passive declaration, or None if the queue does not exist."""
    with suppress(NotFound), connection.channel() as channel:
        return channel.queue_declare(queue, passive=True)
    return None


def is_outdated(connection: Connection, entity: Queue) -> bool:
    """Return whether the queue's arguments differ from those of its declaration."""
    with connection.channel() as channel:
        entity(channel).declare()
    return entity.name in connection.transport.mismatched_queue_errors


def _wait_until_queue_idle(
    api: str, connection: Connection, queue: str, on_wait: Callable[[int], object]
) -> int:
    """Wait until a queue has no consumers and no unacknowledged messages. Return its length."""
    since, consumer_count, reported = time.monotonic(), 0, 0
    while (state := _declare_queue_passively(connection, queue)) is not None:
        unacked = unacked_counts(api, connection.virtual_host or "/").get(queue)
        if unacked != 0 or state.consumer_count != consumer_count:
            since, consumer_count = time.monotonic(), state.consumer_count
        span_s = time.monotonic() - since
        if not consumer_count and span_s > _STATISTICS_DELAY_S:
            return int(state.message_count)
        if span_s > _PAUSE_TIMEOUT_S:
            raise _queue_never_idle_error(queue)
        if unacked and unacked != reported:
            on_wait(unacked)
            reported = unacked
        time.sleep(_POLL_S)
    return 0


def recreate(
    api: str,
    connection: Connection,
    entity: Queue,
    on_wait: Callable[[int], object],
    on_progress: Callable[[int], object],
) -> None:
    """Wait until the paused queue is idle, move its messages away, and declare it again."""
    queue, temporary = entity.name, _TEMPORARY_PREFIX + entity.name
    _require_classic_queue(api, connection, queue)
    queued = _wait_until_queue_idle(api, connection, queue, on_wait)
    with connection.channel() as channel:
        # Classic, so that it can be deleted only if it is empty.
        channel.queue_declare(
            temporary, durable=True, auto_delete=False, arguments={"x-queue-type": "classic"}
        )
    # Move most messages before rebinding. A publisher that starts afterwards would bind the old queue again.
    on_progress(_move_messages(connection, queue, temporary, limit=queued))
    routes = _read_queue_bindings(connection, entity)
    _move_bindings_between_queues(connection, routes, away_from=queue, to=temporary)
    time.sleep(_ROUTING_DELAY_S)
    # Otherwise the next declaration would be a passive one.
    connection.transport.mismatched_queue_errors.pop(queue, None)
    for _ in range(_MAX_DELETE_ATTEMPTS):
        on_progress(_move_messages(connection, queue, temporary))
        with suppress(PreconditionFailed), connection.channel() as channel:
            channel.queue_delete(queue, if_unused=True, if_empty=True)
            # Declare immediately, because a stock publisher does not notice a missing queue.
            entity(channel).declare()
            _move_bindings_between_queues(connection, routes, away_from=temporary, to=queue)
            return
    # No worker consumes from the temporary queue.
    restore(connection, entity)
    raise _queue_never_idle_error(queue)


def _queue_never_idle_error(queue: str) -> BrokerError:
    return BrokerError(
        "BROKER-024",
        f'"{queue}" does not become idle, because another client keeps consuming from it or publishing to it.',
        fix="stop the workers and publishers that do not use this plan, and try again",
    )


def restore(connection: Connection, entity: Queue) -> int:
    """Move the messages back from the temporary queue, and return their number."""
    queue, temporary = entity.name, _TEMPORARY_PREFIX + entity.name
    _move_bindings_between_queues(
        connection, _read_queue_bindings(connection, entity), away_from=temporary, to=queue
    )
    time.sleep(_ROUTING_DELAY_S)
    moved = 0
    while True:
        moved += _move_messages(connection, temporary, queue)
        with suppress(PreconditionFailed), connection.channel() as channel:
            channel.queue_delete(temporary, if_empty=True)
            return moved


def _read_queue_bindings(connection: Connection, entity: Queue) -> list[Route]:
    """Return a queue's bindings as (exchange, routing key) pairs, apart from the default exchange's."""
    routes = [(entity.exchange.name, entity.routing_key)] if entity.exchange.name else []
    exchange, key = delay_exit_exchange_and_binding_key(entity.name)
    with suppress(NotFound), connection.channel() as channel:
        channel.exchange_declare(exchange, "topic", passive=True)
        routes.append((exchange, key))
    return routes


def _move_bindings_between_queues(
    connection: Connection, routes: list[Route], *, away_from: str, to: str
) -> None:
    # Bind before unbinding. A task can be duplicated in between, but not lost.
    with connection.channel() as channel:
        for exchange, key in routes:
            channel.queue_bind(to, exchange, key)
            channel.queue_unbind(away_from, exchange, key)


def _move_messages(connection: Connection, source: str, target: str, limit: float = math.inf) -> int:
    """Move queued messages, acknowledging each one after the target has confirmed it."""
    moved = 0
    with connection.channel() as channel:
        while moved < limit:
            found: list[AmqpMessage] = []
            while len(found) < _BATCH_SIZE and (message := channel.basic_get(source)) is not None:
                found.append(message)
            if not found:
                break
            refused: set[int] = set()
            try:
                publish_and_await_confirms(
                    channel,
                    [
                        (_copy_message_for_republishing(message), _default_exchange_publish_options(target))
                        for message in found
                    ],
                )
            except PartlyRejected as full:
                refused.update(full.places)
            for index, message in enumerate(found):
                if index in refused:
                    channel.basic_reject(message.delivery_tag, requeue=True)
                else:
                    channel.basic_ack(message.delivery_tag)
            channel.flush_buffered_acks()
            moved += len(found) - len(refused)
            if refused:
                # The new queue is full until workers have drained some of it.
                time.sleep(_POLL_S)
    return moved


def _copy_message_for_republishing(message: AmqpMessage) -> AmqpMessage:
    """Return a copy of a message for publishing it again."""
    properties = {
        name: value for name, value in message.properties.items() if name not in _OMITTED_PROPERTIES
    }
    if "application_headers" in properties:
        properties["application_headers"] = remove_delivery_history_headers(properties["application_headers"])
    return type(message)(message.body, **properties)


def _default_exchange_publish_options(queue: str) -> dict[str, object]:
    return {"exchange": "", "routing_key": queue, "mandatory": True, "immediate": False}
