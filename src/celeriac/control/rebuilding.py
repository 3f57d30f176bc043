"""Recreating a RabbitMQ queue, whose type, length limit and priorities cannot be changed in place.

The queue is paused while its messages move to a temporary queue and back. Publishers and workers keep running. The
next call completes an interrupted rebuild.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from amqp.exceptions import NotFound, PreconditionFailed  # type: ignore[import-untyped]
from celery import Celery

from celeriac.control.acting import audited_action, format_count
from celeriac.control.broker import read_paused_queues
from celeriac.control.pausing import pause, resume
from celeriac.errors import BrokerError
from celeriac.observe.metrics.rabbitmq_api import management_api_url, queue_type, unacked_counts
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.publish.confirmed import PartlyRejected, publish_and_await_confirms
from celeriac.transports.rabbitmq.delays import (
    delay_exit_exchange_and_binding_key,
    remove_delivery_history_headers,
)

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


def rebuild_queue(
    plan: Plan,
    app: Celery,
    queue: str,
    on_wait: Callable[[int], object] = lambda count: None,
    on_progress: Callable[[int], object] = lambda count: None,
) -> int | None:
    """Recreate a queue whose arguments differ from the plan's.

    Args:
        plan: The plan.
        app: The Celery app.
        queue: The queue name.
        on_wait: Called with the number of tasks that workers must finish first, whenever it changes.
        on_progress: Called with the number of additional tasks that have been moved.

    Returns:
        The number of tasks that were moved back, or None if the queue already matches the plan.

    Raises:
        BrokerError: If the queue cannot be recreated without losing tasks.
    """
    api = _validate_rebuild_and_get_api_url(plan, queue)
    entity: Any = app.amqp.queues[queue]
    with app.connection_for_write() as connection:
        connection.ensure_connection(max_retries=1, interval_start=0)
        is_resuming = _queue_exists(connection, _TEMPORARY_PREFIX + queue)
        if not (_queue_arguments_differ_from_plan(connection, entity) or is_resuming):
            return None
        with audited_action(plan, "rebuild", f"queue {queue}") as entry:
            was_paused = not is_resuming and queue in (read_paused_queues(plan) or {})
            pause(plan, lambda: app, [f"queue:{queue}"])
            try:
                if _queue_arguments_differ_from_plan(connection, entity):
                    _require_classic_queue(api, connection, queue)
                    queued = _wait_until_queue_idle(api, connection, queue, on_wait)
                    _recreate_queue(connection, entity, queued, on_progress)
            finally:
                if not was_paused:
                    resume(plan, lambda: app, [f"queue:{queue}"])
            moved = _move_messages_back_from_temporary_queue(connection, entity)
            entry.outcome = f"made anew, with {format_count(moved, 'task')}"
            return moved


def _validate_rebuild_and_get_api_url(plan: Plan, queue: str) -> str:
    if not capabilities_of(plan.broker).declares_bounds:
        raise BrokerError(
            "BROKER-021",
            "only RabbitMQ queues need to be rebuilt.",
            fix="change the plan and restart the workers",
        )
    if queue not in plan.queues:
        raise BrokerError(
            "BROKER-015",
            f'there is no queue "{queue}".',
            known=list(plan.queues),
            fix="use one of these queues",
        )
    api = management_api_url(plan)
    if api is None:
        raise BrokerError(
            "BROKER-022",
            "rebuilding needs RabbitMQ's management API, to wait for unacknowledged tasks that would be lost.",
            fix='write [celeriac] broker_api = "${RABBITMQ_API:-}", and set that to http://user:password@host:15672',
        )
    return api


def _require_classic_queue(api: str, connection: Any, queue: str) -> None:
    kind = queue_type(api, connection.virtual_host or "/", queue)
    if kind != "classic":
        raise BrokerError(
            "BROKER-023",
            f'"{queue}" is a {kind} queue, which cannot be deleted without the risk of losing new tasks.',
            fix=f'write type = "{kind}" in [queues.{queue}], or delete it while nothing is publishing to it',
        )


def _queue_exists(connection: Any, queue: str) -> bool:
    return _declare_queue_passively(connection, queue) is not None


def _declare_queue_passively(connection: Any, queue: str) -> Any:
    """Return the reply to a passive declaration, or None if the queue does not exist."""
    with suppress(NotFound), connection.channel() as channel:
        return channel.queue_declare(queue, passive=True)
    return None


def _queue_arguments_differ_from_plan(connection: Any, entity: Any) -> bool:
    with connection.channel() as channel:
        entity(channel).declare()
    return entity.name in connection.transport.mismatched_queue_errors


def _wait_until_queue_idle(api: str, connection: Any, queue: str, on_wait: Callable[[int], object]) -> int:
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


def _recreate_queue(connection: Any, entity: Any, queued: int, on_progress: Callable[[int], object]) -> None:
    queue, temporary = entity.name, _TEMPORARY_PREFIX + entity.name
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
    _move_messages_back_from_temporary_queue(connection, entity)
    raise _queue_never_idle_error(queue)


def _queue_never_idle_error(queue: str) -> BrokerError:
    return BrokerError(
        "BROKER-024",
        f'"{queue}" does not become idle, because another client keeps consuming from it or publishing to it.',
        fix="stop the workers and publishers that do not use this plan, and try again",
    )


def _move_messages_back_from_temporary_queue(connection: Any, entity: Any) -> int:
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


def _read_queue_bindings(connection: Any, entity: Any) -> list[Route]:
    """Return a queue's bindings as (exchange, routing key) pairs, apart from the default exchange's."""
    routes = [(entity.exchange.name, entity.routing_key)] if entity.exchange.name else []
    exchange, key = delay_exit_exchange_and_binding_key(entity.name)
    with suppress(NotFound), connection.channel() as channel:
        channel.exchange_declare(exchange, "topic", passive=True)
        routes.append((exchange, key))
    return routes


def _move_bindings_between_queues(connection: Any, routes: list[Route], *, away_from: str, to: str) -> None:
    # Bind before unbinding. A task can be duplicated in between, but not lost.
    with connection.channel() as channel:
        for exchange, key in routes:
            channel.queue_bind(to, exchange, key)
            channel.queue_unbind(away_from, exchange, key)


def _move_messages(connection: Any, source: str, target: str, limit: float = math.inf) -> int:
    """Move queued messages, acknowledging each one after the target has confirmed it."""
    moved = 0
    with connection.channel() as channel:
        while moved < limit:
            found: list[Any] = []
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


def _copy_message_for_republishing(message: Any) -> Any:
    """Return a copy of a message for publishing it again."""
    properties = {
        name: value for name, value in message.properties.items() if name not in _OMITTED_PROPERTIES
    }
    if "application_headers" in properties:
        properties["application_headers"] = remove_delivery_history_headers(properties["application_headers"])
    return type(message)(message.body, **properties)


def _default_exchange_publish_options(queue: str) -> dict[str, Any]:
    return {"exchange": "", "routing_key": queue, "mandatory": True, "immediate": False}
