"""Names a call at its sender, if the broker may get its first message twice.

Otherwise the receiving transport names the call after the broker's id for that message, at no cost to the sender. Two
copies would have two such ids. For example, a task whose worker dies after sending the next step of its chain sends
that step again, and both copies must find the same checkpoints.
"""

import os
from collections.abc import Iterator, Mapping
from typing import Any

from celery.utils.functional import maybe_list

from celeriac.internals.celery import current_task
from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import needs_call_name
from celeriac.message.received import received_message
from celeriac.protocols import TaskRequest
from celeriac.system.running_tasks import RUNNING

_SUCCESSORS_FIELD = "celeriac_successor_ids"


def name_call(message: TaskMessage, *, may_be_stored_twice: bool) -> None:
    """Name the call of a message that is about to be sent, unless its receiver can do that.

    Args:
        may_be_stored_twice: Whether repeating an unconfirmed send can leave two messages.
    """
    headers = message.headers
    has_origin = headers.get("parent_id") or wire.idempotency_key(headers)
    # An exchange can copy a message to several queues, and each copy is then a call of its own.
    needs_own_name = wire.has_limit_key(headers) or (may_be_stored_twice and not message.exchange)
    is_broadcast = message.exchange and not message.declare
    if not (has_origin or needs_own_name) or is_broadcast or not needs_call_name(headers):
        return
    if has_origin and (origin := message.replaces or _key_of_all_copies(message) or _predecessor_of(message)):
        message.call = wire.derived_name(origin, message.name)
    elif needs_own_name:
        message.call = os.urandom(12).hex()


def _key_of_all_copies(message: TaskMessage) -> str | None:
    """Return the message's idempotency key, unless that is a random one which only marks it as accepted work."""
    key = message.once
    if key is None or key.startswith(wire.HELD_ONCE):
        return None
    return key


def _predecessor_of(message: TaskMessage) -> tuple[str, int] | None:
    """Return the name and generation of the finished call whose next step, callback or errback is being sent."""
    if not is_successor(message):
        return None
    sender = received_message(current_task().request)
    return None if sender.call is None else (sender.call, sender.generation)


def is_successor(message: TaskMessage) -> bool:
    """Return whether a message is the next step, a callback or an errback of the task that has just finished."""
    task = current_task()
    if task is None or RUNNING.is_running(id(task.request.delivery_info)):
        return False
    return message.id in _successor_ids(task.request)


def _successor_ids(request: TaskRequest) -> frozenset[object]:
    fields = vars(request)
    if _SUCCESSORS_FIELD not in fields:
        steps = (request.chain or ())[-1:]
        links = [*(maybe_list(request.callbacks) or ()), *(maybe_list(request.errbacks) or ())]
        fields[_SUCCESSORS_FIELD] = frozenset(_task_ids([*steps, *links]))
    ids: frozenset[object] = fields[_SUCCESSORS_FIELD]
    return ids


def _task_ids(part: Any) -> Iterator[object]:
    """Yield the ids in a signature, or in a sequence of them."""
    if not isinstance(part, Mapping):
        for member in part or ():
            yield from _task_ids(member)
    elif part.get("subtask_type"):
        yield from _task_ids(part["kwargs"].get("tasks") or part["kwargs"].get("header"))
    else:
        yield (part.get("options") or {}).get("task_id")
