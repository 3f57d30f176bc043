"""Sends an immutable errback as a task, if its task has a policy.

Celery calls an unbound errback with several parameters as a plain function, so that it can pass the request, the
exception and the traceback. It does so even for `refund.si(account, amount)`, which receives none of them. That call
would have no limit, no retry and no dead letter. It is still better than none, so an errback that cannot be sent is
left to Celery.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any, cast
from uuid import uuid4

from celery import Celery
from celery.canvas import Signature
from celery.exceptions import Reject

from celeriac.compat.celery import is_called_as_function, wrap_errback_calls
from celeriac.events import emit
from celeriac.message import TaskMessage, wire
from celeriac.protocols import BoundTask
from celeriac.tasks.stages import NO_POLICY, policy_of
from celeriac.tasks.unapplied import warn_of_unapplied_policy

#: Calls the errbacks of a request, as Celery does. It takes the request, the exception and the traceback.
CallErrbacks = Callable[[Any, BaseException, Any], None]
#: A plain function call ignores these keys of a policy. The others describe a message, which it does not have.
_EXPECTED_KEYS = ("retry", "breaker", "rate", "rates", "concurrency", "limit", "unique", "debounce", "batch")


def apply_policies_to_errbacks(app: Celery) -> None:
    """Make the app's result backends call errbacks through this module."""
    wrap_errback_calls(app, _call_errbacks)


def _call_errbacks(app: Celery, stock: CallErrbacks, request: Any, error: BaseException, trace: Any) -> None:
    left_to_celery = []
    for link in request.errbacks:
        errback = app.signature(link)
        if not errback.immutable or _task_with_policy(app, errback) is None:
            _warn_if_called_as_function(app, errback)
            left_to_celery.append(link)
        elif not _try_to_send(errback, request):
            left_to_celery.append(link)
    if len(left_to_celery) == len(request.errbacks):
        stock(request, error, trace)
        return
    others = copy(request)
    others.errbacks = left_to_celery
    stock(others, error, trace)


def _try_to_send(errback: Signature, request: Any) -> bool:
    """Send an errback as a task, and return whether that has worked."""
    family = {"parent_id": request.id, "root_id": request.root_id or request.id}
    if (request.delivery_info or {}).get("is_eager"):
        errback.apply(**family)
        return True
    # It continues accepted work. If it waited for room, it could occupy the slot that would make room.
    message = TaskMessage(headers=dict(errback.options.get("headers") or {}))
    message.once = wire.HELD_ONCE + uuid4().hex
    try:
        errback.apply_async(headers=message.headers, **family)
    except Reject:
        raise  # The worker is stopping, and requeues the failed task.
    except Exception as error:
        emit("tasks", "task.errback_unsent", task=errback.task, task_id=request.id, error=repr(error))
        return False
    return True


def _task_with_policy(app: Celery, errback: Signature) -> BoundTask | None:
    if errback.subtask_type:
        return None
    task = cast("BoundTask | None", app.tasks.get(errback.task))
    if task is None or policy_of(task) == NO_POLICY:
        return None
    return task


def _warn_if_called_as_function(app: Celery, errback: Signature) -> None:
    task = _task_with_policy(app, errback)
    if task is not None and is_called_as_function(errback):
        warn_of_unapplied_policy(
            task,
            _EXPECTED_KEYS,
            called_as="an errback that receives the request and the exception",
            fix="link it with .si(), or give it only the task id as a parameter",
        )
