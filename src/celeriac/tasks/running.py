"""The run path: what happens to a task in its worker slot.

The worker's main process has already verified and validated the message (`worker.consumer`). `wrap_task_run` then:

1. *asks the hooks* whether the task may run;
2. *decodes* pickled and batched arguments;
3. *acquires the limits*: dependencies, pauses, permits, breaker, rates and claim
(`TaskRunLimitEnforcer.run_within_limits`); 4. *runs* the function, and its coroutine if it returns one;
5. *releases* the limits, and *retries* the task after a failure or *defers* it after a refusal.

Celery's tracer then stores the result. The main process writes the dead letter, if there is one, and acknowledges the
message last (`worker.request`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import wraps
from typing import Any, NoReturn
from uuid import uuid4

from celery import states
from celery.exceptions import Reject, TaskPredicate

from celeriac.compat.billiard import has_received_termination_signal
from celeriac.errors import AppError, CoordinationError, NotNow, Unmet
from celeriac.events import emit
from celeriac.flow import FlowControl
from celeriac.flow.exceptions import OUTAGE_WAIT, Superseded, TaskDeferred, deferral_reason
from celeriac.flow.identity import (
    deduplication_key,
    key_from_task_arguments,
    policy_has_flow_control,
    short_sha256_digest,
)
from celeriac.hooks import run_from_request
from celeriac.message import TaskMessage, wire
from celeriac.message.task import epoch_seconds
from celeriac.plan import Policy
from celeriac.runtime import Runtime
from celeriac.tasks.backoff import retry_if_policy_allows
from celeriac.tasks.batched import resolve_batch_task_arguments
from celeriac.tasks.coroutines import is_coroutine, is_event_loop_running, run_coroutine
from celeriac.tasks.event_loops import is_main_thread
from celeriac.tasks.pickled import unpickle_arguments
from celeriac.tasks.sending import RUNNING_UNIQUE

_WRAPPED_MARKER = "celeriac_guarded"
#: Marks a `NotNow` from an eager call. For the calling task, it is an ordinary error and not a deferral.
_INLINE = "celeriac_inline"
_NO_POLICY = Policy()
_NO_LIMITS = nullcontext()
_INLINE_POLL_S = 0.05


class ProcessDied(Reject):
    """A run ended as if its worker had died: by a MemoryError, or by `sys.exit()` in the task.

    Celery stores no outcome for a `Reject`, so the main process decides whether to redeliver, whatever the pool.
    """


def wrap_task_run(task: Any) -> None:
    """Wrap `task.run` in the run path, unless it already is.

    Celery's `autoretry_for` wraps the result. Eager runs retry eagerly, and direct calls only run the function.
    """
    function: Callable[..., Any] = task.run
    if getattr(function, _WRAPPED_MARKER, False):
        return

    @wraps(function)
    def run_with_policy(*args: Any, **kwargs: Any) -> Any:  # noqa: PLR0912 - inlined, because every task runs this
        policy, request = task.policy or _NO_POLICY, task.request
        runtime: Runtime | None = None if request.called_directly else getattr(task.app, "celeriac", None)
        flow = runtime.gate if runtime is not None else None
        token = RUNNING_UNIQUE.set(request.id) if policy.unique and _is_running_in_worker(request) else None
        try:
            if runtime is not None and runtime.hooks:
                runtime.hooks.admit(run_from_request(task, request))
            if policy.pickle:
                args, kwargs = unpickle_arguments(args, kwargs)
            positional, named = (
                (args, kwargs) if policy.batch is None else resolve_batch_task_arguments(task, args, kwargs)
            )
            with _flow_control_context_for_run(task, request, policy, flow, args, kwargs):
                returned = function(*positional, **named)
                # A caller inside an event loop awaits the coroutine itself.
                if is_coroutine(returned) and not (request.called_directly and is_event_loop_running()):
                    returned = run_coroutine(returned)
        except Superseded as superseded:
            _mark_superseded_task_revoked(task, flow, superseded.args[0])
            raise
        except (TaskPredicate, Unmet):
            raise
        except Exception as error:
            if isinstance(error, NotNow) and not hasattr(error, _INLINE):
                _republish_task_for_later(task, error, args, kwargs)
            retry_if_policy_allows(task, error)
            if isinstance(error, MemoryError) and _is_running_in_worker(request):
                raise ProcessDied(repr(error), requeue=True) from error
            raise
        except SystemExit as error:
            # Celery's shutdown exceptions are subclasses, and a pool process that was terminated must exit.
            if (
                type(error) is SystemExit
                and _is_running_in_worker(request)
                and not has_received_termination_signal()
            ):
                raise ProcessDied(repr(error), requeue=True) from error
            raise
        finally:
            if token is not None:
                RUNNING_UNIQUE.reset(token)
        if flow is not None and flow.steering.outcomes_are_tracked:
            _record_success_for_dependents(task, flow)
        if request.chain:
            # Celery removes the step from the request before it sends it. The SQLite broker syncs it later.
            request.celeriac_next_step = request.chain[-1]
        return returned

    setattr(run_with_policy, _WRAPPED_MARKER, True)
    task.run = run_with_policy


def _flow_control_context_for_run(
    task: Any,
    request: Any,
    policy: Policy,
    flow: FlowControl | None,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> AbstractContextManager[None]:
    if request.called_directly:
        return _NO_LIMITS
    headers = request.headers or {}
    is_plain = wire.KEY not in headers and wire.AFTER not in headers and wire.UNMET not in headers
    if (
        is_plain
        and not policy_has_flow_control(policy)
        and (flow is None or flow.steering.find_pause_target_for_task(task.name, "") is None)
    ):
        return _NO_LIMITS
    if flow is None:
        raise AppError(
            "APP-023",
            f"{task.name} has a breaker or a limit, but its app has no plan",
            fix="create the app with celeriac.create_app(), or call celeriac.adopt(app)",
        )
    headers = _add_missing_flow_headers(task, flow, args, kwargs)
    expires_at = epoch_seconds(request.expires)
    expires_in = timedelta(seconds=max(expires_at - time.time(), 0)) if expires_at else None
    if request.is_eager and (held := _limits_held_by_calling_tasks(task.app, flow)) is not None:
        return _wait_for_limits_in_eager_call(task, flow, policy, headers, held)
    return flow.apply_limits_to_task_run(policy, _message(task.name, request.id, headers), expires_in)


def _add_missing_flow_headers(task: Any, flow: FlowControl, args: Any, kwargs: Any) -> dict[str, Any]:
    """Add the flow-control headers that are missing because the sender did not know the task's policy."""
    policy, request = task.policy or _NO_POLICY, task.request
    headers: dict[str, Any] = dict(request.headers or {})
    if wire.KEY not in headers:
        headers[wire.KEY] = key_from_task_arguments(task, args, kwargs)
    if policy.unique is not None and wire.CLAIM not in headers and wire.EDITION not in headers:
        dedup_key = headers.get(wire.EQUAL)
        if dedup_key is None:
            dedup_key = deduplication_key(task, args, kwargs, headers[wire.KEY])
        headers[wire.EQUAL] = dedup_key + flow.context.application_headers.dedup_key_suffix(
            task.name, dedup_key, headers
        )
        headers[wire.CLAIM] = flow.rules.uniqueness_claim_name(
            policy, _message(task.name, request.id, headers)
        )
    request.headers = headers
    return headers


def _limits_held_by_calling_tasks(app: Any, flow: FlowControl) -> list[str] | None:
    """Return the limits held by the tasks that are calling the current one inline, or None outside a worker."""
    stacks = [
        (task, task.request_stack.stack)
        for task in list(app.tasks.values())
        if task.request_stack is not None
    ]
    running = [(task, request) for task, stack in stacks for request in stack if not request.called_directly]
    if all(request.is_eager for _, request in running):
        return None
    return [
        limit.name
        for task, request in running
        if request is not app.current_task.request
        for limit in flow.rules.permit_limits_for(
            getattr(task, "policy", None) or _NO_POLICY,
            _message(task.name, request.id, request.headers or {}),
        )
    ]


@contextmanager
def _wait_for_limits_in_eager_call(
    task: Any, flow: FlowControl, policy: Policy, headers: dict[str, Any], held: Sequence[str]
) -> Iterator[None]:
    """Wait in place for the rate and the permits of a task that another task has called with `apply()`."""
    with ExitStack() as stack:
        while True:
            try:
                # Place 0 skips the queue: the tasks that are parked there may be waiting for the caller's slot.
                inline = {**headers, wire.PLACE: 0}
                stack.enter_context(
                    flow.apply_limits_to_task_run(
                        policy, _message(task.name, task.request.id, inline), None, held
                    )
                )
                break
            except NotNow as refusal:
                if refusal.code != "FLOW-005" and not (
                    refusal.code == "FLOW-012" and deferral_reason(refusal) != "pause"
                ):
                    raise
                if refusal.code == "FLOW-012" and is_event_loop_running() and not is_main_thread():
                    raise  # The permit's holder may need this event loop to finish.
                time.sleep(max(refusal.wait.total_seconds(), _INLINE_POLL_S))
        yield


def _republish_task_for_later(task: Any, refusal: NotNow, args: Any, kwargs: Any) -> NoReturn:
    """Republish the running task to run later. Its current message is acknowledged after the new one is accepted.

    Raises:
        TaskDeferred: Once the task has been sent back.
        Reject: If that failed, so that the broker redelivers the current message.
        NotNow: The refusal itself, for a task that was not delivered by a broker.
    """
    request = task.request
    if not _is_running_in_worker(request):
        if request.is_eager:
            setattr(refusal, _INLINE, True)
        raise refusal
    flow = getattr(getattr(task.app, "celeriac", None), "gate", None)
    headers = (
        dict(request.headers or {})
        if flow is None
        else {**_add_missing_flow_headers(task, flow, args, kwargs)}
    )
    previous = headers.get(wire.HELD)
    times = headers[wire.HELD] = previous + 1 if isinstance(previous, int) and previous > 0 else 1
    reason = headers[wire.BLOCKED] = deferral_reason(refusal)
    if crash_count := (request.delivery_info or {}).get("deliveries"):
        headers[wire.DEATHS] = [wire.replay_count_from_headers(headers), request.retries, crash_count]
    headers[wire.ONCE] = _deferral_dedup_key(request, headers)
    wait_s = refusal.wait.total_seconds()

    def republish_task(countdown: float) -> None:
        task.signature_from_request(
            request, countdown=countdown, retries=request.retries, headers=headers
        ).apply_async()

    try:
        try:
            republish_task(wait_s)
        except CoordinationError:
            republish_task(wait_s := OUTAGE_WAIT.total_seconds())
    except Exception as error:
        raise Reject(f"it cannot run yet, and deferring it failed: {error!r}", requeue=True) from error
    fields = {"task": task.name, "task_id": request.id, "why": refusal.message, "times": times}
    if wait_s:
        emit("tasks", "task.held", wait_s=wait_s, **fields)
    else:
        emit("tasks", "task.in_line", **fields)
    # Celery formats the whole traceback of an `Ignore`, which takes milliseconds with its causes.
    raise TaskDeferred(refusal.message, reason) from None


def _deferral_dedup_key(request: Any, headers: Mapping[str, Any]) -> str:
    """Return a key that repeats only if the same message is redelivered and deferred again.

    The task id is not enough, because `replace()`, unique tasks and explicit ids reuse it. The place is not reused.
    """
    if wire.PLACE not in headers:
        return wire.HELD_ONCE + uuid4().hex
    delivery = request.delivery_info or {}
    counters = [
        headers.get(name) for name in (wire.PLACE, wire.EDITION, wire.GENERATION, wire.HELD, wire.DEATHS)
    ]
    queue = delivery.get("queue") or delivery.get("routing_key")
    return wire.HELD_ONCE + short_sha256_digest(repr([request.id, request.retries, queue, *counters]))


def _record_success_for_dependents(task: Any, flow: FlowControl) -> None:
    """Record the success of a task that stores no result, in case another task depends on it."""
    request = task.request
    if not request.is_eager and (
        request.ignore_result or task.ignore_result or not flow.context.has_result_backend
    ):
        flow.outcomes.record_outcomes_now(
            [request.id, *((request.headers or {}).get(wire.CALLS) or ())], states.SUCCESS
        )


def _mark_superseded_task_revoked(task: Any, flow: FlowControl | None, newer_id: str) -> None:
    """Store REVOKED for a retried or redelivered call that must not overwrite the work of a newer call."""
    request = task.request
    if flow is None or newer_id == request.id:
        return
    emit("tasks", "task.superseded", task=task.name, task_id=request.id, newer_id=newer_id)
    if flow.context.read_result_state(request.id) not in states.READY_STATES:
        stores_result = not (request.ignore_result or task.ignore_result)
        task.backend.mark_as_revoked(request.id, f"superseded by {newer_id}", request, stores_result)
        flow.outcomes.record_outcomes_now([request.id], states.REVOKED)


def _is_running_in_worker(request: Any) -> bool:
    return not (request.called_directly or request.is_eager)


def _message(name: str, task_id: str, headers: Mapping[str, Any]) -> TaskMessage:
    return TaskMessage(headers={**headers, "task": name, "id": task_id})
