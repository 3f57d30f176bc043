"""Which plan a dead letter belongs to.

Plans that share a broker also share its dead-letter queue. A recorder that receives another plan's letter passes it on
to a queue that only that plan reads. These queues exist only where a broker is shared.
"""

from collections.abc import Mapping
from typing import Any

from celery import Celery

from celeriac.deadletters.letter import body_bytes, parse_json_or_none
from celeriac.message import TaskMessage
from celeriac.plan.topology import to_dns_label
from celeriac.runtime import find_runtime

#: In place of a plan's name: the letter names no plan, and is not from a queue of the plan that received it.
_UNCLAIMED = "_"
_MAX_NAME_CHARS = 30


def list_passed_on_queues(app: Celery, queue: str) -> list[str]:
    """Return the queues in which other plans leave an app's dead letters. `queue` is the shared one."""
    runtime = find_runtime(app)
    return [] if runtime is None else [_queue_of_plan(queue, runtime.plan.name), f"{queue}.{_UNCLAIMED}"]


def find_queue_of_other_plan(app: Celery, queue: str, message: Any) -> str | None:
    """Return the queue to which a dead letter must be passed on, or None if it is the app's own."""
    runtime = find_runtime(app)
    if runtime is None or not isinstance(message.headers, Mapping):
        return None
    header = TaskMessage(headers=dict(message.headers)).death
    death = parse_json_or_none(body_bytes(header)) if isinstance(header, str | bytes) else header
    if not isinstance(death, Mapping):
        return None
    plan = runtime.plan
    owner, source = death.get("plan"), death.get("queue")
    if isinstance(owner, str):
        # A plan that has been renamed still runs the same queues.
        is_own = owner == plan.name or any(source in pool.queues for pool in plan.pools.values())
        return None if is_own else _queue_of_plan(queue, owner)
    # Transports and earlier releases name no plan. An app that creates missing queues could own any queue.
    if not isinstance(source, str) or not source or not plan.queues or app.amqp.queues.create_missing:
        return None
    return None if source in (*plan.queues, *app.amqp.queues, queue) else f"{queue}.{_UNCLAIMED}"


def _queue_of_plan(queue: str, name: str) -> str:
    return f"{queue}.{to_dns_label(name, _MAX_NAME_CHARS)}"
