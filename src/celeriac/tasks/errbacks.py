"""Sends an immutable errback as a task if its task has a policy, and lets every errback enter a full queue.

Celery calls an unbound errback with several parameters as a plain function, so that it can pass the request, the
exception and the traceback. It does so even for `refund.si(account, amount)`, which receives none of them. That call
would have no limit, no retry and no dead letter. It is still better than none, so an errback is left to Celery if it
cannot be sent, or if no worker is known to consume its queue.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any, cast
from uuid import uuid4

from celery import Celery
from celery.app.task import Context
from celery.canvas import Signature
from celery.exceptions import Reject

from celeriac.backends.successors import first_tasks_of_canvas
from celeriac.compat.celery import is_called_as_function, wrap_errback_calls
from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.message import TaskMessage, wire
from celeriac.protocols import BoundTask
from celeriac.publish.errors import NotSent
from celeriac.runtime import runtime_of
from celeriac.tasks.stages import NO_POLICY, policy_of
from celeriac.tasks.unapplied import warn_of_unapplied_policy

#: Calls the errbacks of a request, as Celery does. It takes the request, the exception and the traceback.
CallErrbacks = Callable[[Any, BaseException, Any], None]
#: A plain function call ignores these keys of a policy. The others describe a message, which it does not have.
_EXPECTED_KEYS = ("retry", "breaker", "rate", "rates", "concurrency", "limit", "unique", "debounce", "batch")
_UNPLACED_DELAY_S = 1.0


def apply_policies_to_errbacks(app: Celery) -> None:
    """Make the app's result backends call errbacks through this module."""
    wrap_errback_calls(app, _call_errbacks)


def _call_errbacks(app: Celery, stock: CallErrbacks, request: Any, error: BaseException, trace: Any) -> None:
    # An application may pass an object whose errbacks cannot be replaced.
    if not isinstance(request, Context):
        stock(request, error, trace)
        return
    others: Any = copy(request)
    left_to_celery = []
    for link in others.errbacks:
        errback = _as_accepted_work(app.signature(link))
        if not errback.immutable or _task_with_policy(app, errback) is None:
            _warn_if_called_as_function(
                app, errback, "link it with .si(), or give it only the task id as a parameter"
            )
            left_to_celery.append(errback)
        elif not _try_to_send(app, errback, request):
            left_to_celery.append(errback)
    others.errbacks = left_to_celery
    stock(others, error, trace)


def _as_accepted_work(errback: Signature) -> Signature:
    """Return a copy of an errback whose first messages a full queue accepts.

    If they waited for room, they could occupy the slot that would make room. Those of a killed task would be lost.
    """
    marked: Signature = errback.clone()
    for task in first_tasks_of_canvas(marked):
        message = TaskMessage(headers=dict(task.options.get("headers") or {}))
        message.once = wire.ERRBACK_ONCE + uuid4().hex
        task.set(headers=message.headers)
    return marked


def _try_to_send(app: Celery, errback: Signature, request: Any) -> bool:
    """Send an errback as a task, and return whether that has worked."""
    family = {"parent_id": request.id, "root_id": request.root_id or request.id}
    if (request.delivery_info or {}).get("is_eager"):
        errback.apply(**family)
        return True
    try:
        if is_called_as_function(errback) and not _has_worker(app, errback):
            _warn_if_called_as_function(app, errback, "route it to a queue that a pool of the plan consumes")
            return False
        _send(errback, family)
    except Reject:
        raise  # The worker is stopping, and requeues the failed task.
    except Exception as error:
        emit("tasks", "task.errback_unsent", task=errback.task, task_id=request.id, error=repr(error))
        return False
    return True


def _send(errback: Signature, family: dict[str, Any]) -> None:
    try:
        errback.apply_async(**family)
    except NotSent as refusal:
        if not isinstance(refusal.__cause__, CoordinationError):
            raise
        # An ordered errback could not get its place. Called here, it would run beside the calls of its key.
        # A delayed call asks for its place when it is due.
        errback.apply_async(countdown=_UNPLACED_DELAY_S, **family)


def _has_worker(app: Celery, errback: Signature) -> bool:
    """Return whether this worker, or a pool that may have replicas, consumes the queue of an errback."""
    consumed = set(app.amqp.queues.consume_from)
    for pool in runtime_of(app).plan.pools.values():
        if pool.replica_range.max > 0:
            consumed.update(pool.queues)
    task = errback.type
    options = {"queue": getattr(task, "queue", None), **errback.options}
    route = app.amqp.router.route(options, task.name, errback.args, errback.kwargs, task)
    # A route may set only a priority, for example.
    queue = route.get("queue") or app.amqp.default_queue
    return queue.name in consumed


def _task_with_policy(app: Celery, errback: Signature) -> BoundTask | None:
    if errback.subtask_type:
        return None
    task = cast("BoundTask | None", app.tasks.get(errback.task))
    if task is None or policy_of(task) == NO_POLICY:
        return None
    return task


def _warn_if_called_as_function(app: Celery, errback: Signature, fix: str) -> None:
    task = _task_with_policy(app, errback)
    if task is not None and is_called_as_function(errback):
        warn_of_unapplied_policy(
            task, _EXPECTED_KEYS, called_as="an errback that Celery calls as a function", fix=fix
        )
