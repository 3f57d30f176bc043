"""Sends an immutable errback as a task if its task has a policy, and keeps errbacks from waiting for ever.

Celery calls an unbound errback with several parameters as a plain function, so that it can pass the request, the
exception and the traceback. It does so even for `refund.si(account, amount)`, which receives none of them. That call
would have no limit, no retry and no dead letter. It is still better than none, so an errback is left to Celery if it
cannot be sent, or if no worker is known to consume its queue.

Celery's function calls run one after another. To keep that order, each errback that is sent in place of one waits for
the end of the previous one. The wait is limited, because that one may be paused or retried for days.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, cast

from celery import Celery
from celery.app.task import Context
from celery.canvas import Signature
from celery.exceptions import Reject, TaskRevokedError
from celery.result import AsyncResult, EagerResult

from celeriac.backends.failed_header import header_failures
from celeriac.backends.successors import all_tasks_of_canvases, first_tasks_of_canvas
from celeriac.compat.celery import current_task, is_called_as_function, wrap_errback_calls
from celeriac.coordination.permits import task_id_of_ticket
from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow import FlowControl
from celeriac.flow.identity import canonical_limit_key, key_from_task_arguments
from celeriac.flow.key_names import PermitQueueSpec
from celeriac.message import TaskMessage, wire
from celeriac.message.full_queues import mark_as_accepted
from celeriac.message.received import received_message
from celeriac.protocols import BoundTask
from celeriac.publish.errors import NotSent
from celeriac.runtime import flow_of, runtime_of
from celeriac.tasks.outcomes import is_dead_letter
from celeriac.tasks.stages import NO_POLICY, policy_of
from celeriac.tasks.unapplied import warn_of_unapplied_policy

#: Calls the errbacks of a request, as Celery does. It takes the request, the exception and the traceback.
CallErrbacks = Callable[[Any, BaseException, Any], None]
#: A plain function call ignores these keys of a policy. The others describe a message, which it does not have.
_EXPECTED_KEYS = ("retry", "breaker", "rate", "rates", "concurrency", "limit", "unique", "debounce", "batch")
_UNPLACED_DELAY_S = 1.0
#: How long an errback waits for each one that precedes it.
_TURN_S = 60.0
_FIX_MUTABLE = "link it with .si(), or give it only the task id as a parameter"


def apply_policies_to_errbacks(app: Celery) -> None:
    """Make the app's result backends call errbacks through this module."""
    wrap_errback_calls(app, _call_errbacks)


def _call_errbacks(app: Celery, stock: CallErrbacks, request: Any, error: BaseException, trace: Any) -> None:
    # An application may pass an object whose errbacks cannot be replaced.
    if not isinstance(request, Context):
        stock(request, error, trace)
        return

    def leave_to_celery(errbacks: list[Signature]) -> None:
        others: Any = copy(request)
        others.errbacks = errbacks
        stock(others, error, trace)

    links: Any = request.errbacks
    errbacks = [_as_accepted_work(app.signature(link)) for link in links]
    _bypass_stopped_key(app, errbacks, request, error)
    earlier, later = _split_at_first_send(app, errbacks)
    try:
        leave_to_celery(earlier)
    finally:
        leave_to_celery(_send_in_order(app, later, request))


def _split_at_first_send(app: Celery, errbacks: list[Signature]) -> tuple[list[Signature], list[Signature]]:
    """Return the errbacks that precede the first one that is sent for its policy, and the remaining ones."""
    for position, errback in enumerate(errbacks):
        if errback.immutable and _task_with_policy(app, errback) is not None:
            return errbacks[:position], errbacks[position:]
        _warn_if_called_as_function(app, errback, _FIX_MUTABLE)
    return errbacks, []


def _send_in_order(app: Celery, errbacks: list[Signature], request: Any) -> list[Signature]:
    """Send the errbacks that have a policy or must follow one of those. Return the others."""
    unsent = []
    sequence: list[AsyncResult] = []
    for errback in errbacks:
        is_in_sequence = _is_function_call(app, errback)
        earlier = sequence if is_in_sequence else []
        result = None
        if not errback.immutable:
            _warn_if_called_as_function(app, errback, _FIX_MUTABLE)
        elif earlier or _task_with_policy(app, errback) is not None:
            result = _try_to_send(app, errback, request, earlier)
        if result is None:
            unsent.append(errback)
        elif is_in_sequence and not isinstance(result, EagerResult):
            # A duplicate that was dropped has an eager result, and no end to wait for.
            sequence.append(result)
    return unsent


def _bypass_stopped_key(app: Celery, errbacks: list[Signature], request: Any, error: BaseException) -> None:
    """Give a key of its own to each errback that would otherwise wait behind the dead letter of its `ordered` call.

    It would only run after a replay, and would then undo that. No other call of the key runs in the meantime.
    """
    flow = flow_of(app)
    if flow is None:
        return
    find_blocker: Callable[[Signature], str | None]
    if header_failures():
        find_blocker = partial(_blocking_header_task_id, flow, request)
    elif "subtask_type" in vars(request):
        return  # Celery has made this request from the signature of a chord's body, which has not run.
    else:
        find_blocker = partial(_blocking_call_id, flow, request, error)
    for number, errback in enumerate(errbacks, 1):
        for signature in all_tasks_of_canvases(errback):
            blocker = find_blocker(app.signature(signature))
            if blocker is not None:
                signature["options"]["key"] = f"errback {number} of {blocker}"


def _blocking_call_id(
    flow: FlowControl, request: Any, error: BaseException, errback: Signature
) -> str | None:
    """Return the id of the failed call if its dead letter would block the errback, or else None."""
    failed = _ordered_task(flow, getattr(request, "task", None))
    if failed is None or not is_dead_letter(failed, "failed", type(error)):
        return None
    key = received_message(request).key
    if key is None:
        key = key_from_task_arguments(failed, request.args, request.kwargs)
    stopped = flow.rules.concurrency_limits_for(policy_of(failed), failed.name, key)[0]
    if stopped not in _limits_of(flow, errback, request.id):
        return None
    return str(request.id)


def _blocking_header_task_id(flow: FlowControl, request: Any, errback: Signature) -> str | None:
    """Return the id of the header task whose dead letter would block a chord's errback, or else None."""
    task = _ordered_task(flow, errback.task)
    if task is None:
        return None
    try:
        limit = _limits_of(flow, errback, request.id)[0]
        holders = flow.context.permits.read_holders([limit.name]).get(limit.name, ())
    except Exception:
        # Raising would skip every errback. The send meets the same outage or invalid key, and reports it.
        return None
    for holder in holders:
        task_id = task_id_of_ticket(holder.ticket)
        failure = header_failures().get(task_id)
        if failure is None or isinstance(failure.error, TaskRevokedError):
            continue
        # This is a replay, beside which the errback must not run. A task that was just killed also counts as running.
        if holder.state == "running" and not failure.is_last:
            continue
        failing = current_task()
        if failing is not None and failing.request.id == task_id:
            keeps_turn = is_dead_letter(failing, "failed", type(failure.error))
        else:
            # Its task is unknown here, but the tasks of one key share their policy.
            keeps_turn = policy_of(task).dead_letter is not False
        if keeps_turn:
            return task_id
    return None


def _ordered_task(flow: FlowControl, name: str | None) -> BoundTask | None:
    task = cast("BoundTask | None", flow.context.app.tasks.get(name or ""))
    if task is None or not policy_of(task).ordered:
        return None
    return task


def _limits_of(flow: FlowControl, signature: Signature, failed_id: str) -> list[PermitQueueSpec]:
    app = flow.context.app
    task = cast("BoundTask | None", app.tasks.get(signature.task))
    if task is None:
        return []
    if (chosen := signature.options.get("key")) is not None:
        key = canonical_limit_key(app, chosen)
    else:
        args = signature.args if signature.immutable else (failed_id, *signature.args)
        key = key_from_task_arguments(task, args, signature.kwargs)
    return flow.rules.concurrency_limits_for(policy_of(task), task.name, key)


def _as_accepted_work(errback: Signature) -> Signature:
    """Return a copy of an errback whose first messages a full queue accepts.

    If they waited for room, they could occupy the slot that would make room. Those of a killed task would be lost.
    """
    marked: Signature = errback.clone()
    for task in first_tasks_of_canvas(marked):
        message = TaskMessage(headers=dict(task.options.get("headers") or {}))
        mark_as_accepted(message, wire.ERRBACK_ONCE)
        task.set(headers=message.headers)
    return marked


def _try_to_send(
    app: Celery, errback: Signature, request: Any, earlier: list[AsyncResult]
) -> AsyncResult | None:
    """Send an errback as a task, to run after the `earlier` ones. Return its result, or None if that has not worked."""
    options: dict[str, Any] = {"parent_id": request.id, "root_id": request.root_id or request.id}
    if (request.delivery_info or {}).get("is_eager"):
        return cast("AsyncResult", errback.apply(**options))
    if earlier:
        message = TaskMessage(headers=dict(errback.options["headers"]))
        message.runs_after_failure = True
        message.until = time.time() + len(earlier) * _TURN_S
        options |= {"after": earlier[-1], "headers": message.headers}
    try:
        if is_called_as_function(errback) and not _has_worker(app, errback):
            _warn_if_called_as_function(app, errback, "route it to a queue that a pool of the plan consumes")
            return None
        return _send(errback, options)
    except Reject:
        raise  # The worker is stopping, and requeues the failed task.
    except Exception as error:
        emit("tasks", "task.errback_unsent", task=errback.task, task_id=request.id, error=repr(error))
        return None


def _send(errback: Signature, options: dict[str, Any]) -> AsyncResult:
    send: Callable[..., AsyncResult] = errback.apply_async
    try:
        return send(**options)
    except NotSent as refusal:
        if not isinstance(refusal.__cause__, CoordinationError):
            raise
        # An ordered errback could not get its place. Called here, it would run beside the calls of its key.
        # A delayed call asks for its place when it is due.
        return send(countdown=_UNPLACED_DELAY_S, **options)


def _is_function_call(app: Celery, errback: Signature) -> bool:
    return not errback.subtask_type and errback.task in app.tasks and is_called_as_function(errback)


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
