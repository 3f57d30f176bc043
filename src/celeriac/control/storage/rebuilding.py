"""Recreating a queue whose type, length limit and priorities cannot be changed in place.

The queue is paused while its messages move to a temporary queue and back. Publishers and workers keep running. The
next call completes an interrupted rebuild.
"""

from collections.abc import Callable
from typing import Any

from celery import Celery

from celeriac.control.acting import audited_action
from celeriac.control.broker import read_paused_queues, unknown_queue_error
from celeriac.control.policies.pausing import pause, resume
from celeriac.errors import BrokerError
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.runtime import System
from celeriac.transports.registry import load_driver
from celeriac.transports.settings import management_url_of
from celeriac.units import format_count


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
    rebuilder = load_driver(capabilities_of(plan.broker)).queue_rebuilder()
    if rebuilder is None:
        raise BrokerError(
            "BROKER-021",
            "only RabbitMQ queues need to be rebuilt.",
            fix="change the plan and restart the workers",
        )
    api = _validate_rebuild_and_get_api_url(plan, queue)
    entity: Any = app.amqp.queues[queue]
    with app.connection_for_write() as connection:
        connection.ensure_connection(max_retries=1, interval_start=0)
        is_resuming = rebuilder.is_interrupted(connection, entity)
        if not (rebuilder.is_outdated(connection, entity) or is_resuming):
            return None
        with audited_action(plan, "rebuild", f"queue {queue}") as entry:
            was_paused = not is_resuming and queue in (read_paused_queues(plan) or {})
            pause(System.loaded(plan, app), [f"queue:{queue}"])
            try:
                if rebuilder.is_outdated(connection, entity):
                    rebuilder.recreate(api, connection, entity, on_wait, on_progress)
            finally:
                if not was_paused:
                    resume(System.loaded(plan, app), [f"queue:{queue}"])
            moved = rebuilder.restore(connection, entity)
            entry.outcome = f"made anew, with {format_count(moved, 'task')}"
            return moved


def _validate_rebuild_and_get_api_url(plan: Plan, queue: str) -> str:
    if queue not in plan.queues:
        raise unknown_queue_error(queue, list(plan.queues))
    api = management_url_of(plan)
    if api is None:
        raise BrokerError(
            "BROKER-022",
            "rebuilding needs RabbitMQ's management API, to wait for unacknowledged tasks that would be lost.",
            fix='write [celeriac] broker_api = "${RABBITMQ_API:-}", and set that to http://user:password@host:15672',
        )
    return api
