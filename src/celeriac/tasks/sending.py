"""The send path: what happens to a call between `apply_async` and the broker.

1. *Apply the policy* (`_carry_over_or_clear_flow_headers`). A retry keeps its identity and returns to its own queue.
Any other call loses
   the flow-control headers that it has copied from another task.
2. *Add headers* (`_add_flow_control_headers`): the limit key, the dependencies and the deduplication key.
3. *Build the message*. Celery routes it and sends `before_task_publish`, whose receivers may add headers.
4. *Claim* (`FlowAdmissionProtocol.add_flow_headers_and_claim_uniqueness`). A unique or debounced call may be merged
   into another task.
5. *Encode and protect* (`Publisher.publish`). From here on, only headers that start with "x-" may change.
6. *Admit and publish* (`FlowAdmissionProtocol.publish_or_park_messages`). The message goes to the broker, or is parked
until its turn.

A plain call, without flow control or headers, only takes steps 3 and 5 before it is published.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

from celery import states
from celery.result import EagerResult

from celeriac.flow.identity import (
    canonical_limit_key,
    deduplication_key,
    is_unique_or_debounced,
    key_from_task_arguments,
    policy_has_flow_control,
)
from celeriac.message import wire
from celeriac.message.dependencies import dependency_headers, remove_inherited_after_option
from celeriac.message.wire import CALL_HEADERS
from celeriac.plan import Policy
from celeriac.publish.admission import CallMerged
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK
from celeriac.tasks.batched import require_single_call_argument
from celeriac.tasks.pickled import pickle_arguments

#: Builds and publishes the message for a call's args, kwargs and options, and returns its result.
Send = Callable[[Any, Any, dict[str, Any]], Any]
_NOT_PLAIN = frozenset({"key", "after", "headers"})
#: The id of the running unique task. Unlike Celery's current task, it reaches the coroutines that the task starts.
RUNNING_UNIQUE: ContextVar[str | None] = ContextVar("celeriac-running-unique", default=None)


@dataclass
class _OutgoingCall:
    """A call that is being sent. `headers` is the dictionary in `options`."""

    task: Any
    policy: Policy
    args: Any
    kwargs: Any
    task_id: str | None
    has_links: bool
    options: dict[str, Any]
    headers: dict[str, Any]

    @property
    def is_retry_or_deferral(self) -> bool:
        """Whether this is a retry or a deferral. Celery builds the options of both from the running request."""
        return self.task_id is not None and "retries" in self.options

    @property
    def has_follow_up_tasks(self) -> bool:
        return self.has_links or bool(self.options.get("chord") or self.options.get("chain"))


def can_skip_send_policy(policy: Policy | None, options: Mapping[str, Any]) -> bool:
    """Return whether a call can skip `send_with_policy`."""
    return _NOT_PLAIN.isdisjoint(options) and (
        policy is None or not (policy.pickle or policy_has_flow_control(policy))
    )


def send_with_policy(
    task: Any,
    send: Send,
    args: Any,
    kwargs: Any,
    options: dict[str, Any],
    task_id: str | None,
    *,
    has_links: bool,
) -> Any:
    """Send a call under its task's policy. Return its result, or that of the task into which it was merged."""
    headers = dict(options.get("headers") or {})
    policy = getattr(task, "policy", None) or Policy()
    call = _OutgoingCall(
        task, policy, args, kwargs, task_id, has_links, {**options, "headers": headers}, headers
    )
    _carry_over_or_clear_flow_headers(call)
    _add_flow_control_headers(call)
    if policy.pickle:
        call.options = {"argsrepr": repr(tuple(args or ())), "kwargsrepr": repr(kwargs or {}), **call.options}
        args, kwargs = pickle_arguments(args, kwargs)
    try:
        return send(args, kwargs, call.options)
    except CallMerged as merged:
        if merged.is_dropped:
            return EagerResult(merged.task_id, None, states.IGNORED, name=task.name)
        result = task.AsyncResult(merged.task_id)
        result.ignored = options.get("ignore_result", task.ignore_result)
        return result


def wrap_apply_async(task_class: Any) -> bool:
    """Give a task class that does not derive from `celeriac.Task` the same send path. Return whether it is one."""
    if getattr(task_class, "has_send_path", False) is True:
        return False
    apply_async = task_class.apply_async
    if getattr(apply_async, "has_send_path", False):
        return True

    @wraps(apply_async)
    def apply_async_with_policy(
        self: Any, args: Any = None, kwargs: Any = None, *positional: Any, **options: Any
    ) -> Any:
        if can_skip_send_policy(getattr(self, "policy", None), options):
            return apply_async(self, args, kwargs, *positional, **options)

        def call_original_apply_async(args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
            return apply_async(self, args, kwargs, *positional, **options)

        named = {
            **dict(zip(("task_id", "producer", "link", "link_error"), positional, strict=False)),
            **options,
        }
        has_links = bool(named.get("link") or named.get("link_error"))
        return send_with_policy(
            self, call_original_apply_async, args, kwargs, options, named.get("task_id"), has_links=has_links
        )

    apply_async_with_policy.has_send_path = True  # type: ignore[attr-defined]
    if task_class.__module__ != "celery.app.task":
        task_class.apply_async = apply_async_with_policy
    return True


def _carry_over_or_clear_flow_headers(call: _OutgoingCall) -> None:
    headers, options = call.headers, call.options
    if not call.is_retry_or_deferral:
        parent = call.task.app.current_worker_task
        for name in CALL_HEADERS:
            headers.pop(name, None)
        if parent and headers.get(wire.ONCE) == (parent.request.headers or {}).get(wire.ONCE):
            headers.pop(wire.ONCE, None)
        return
    request = call.task.request
    running = (request.headers or {}) if request.id == call.task_id else {}
    for name in CALL_HEADERS & running.keys():
        headers.setdefault(name, running[name])
    # A deferral brings a new hand-off key. A retry must not repeat the key or the reason of an earlier one.
    if headers.get(wire.ONCE) == running.get(wire.ONCE):
        headers.pop(wire.ONCE, None)
        headers.pop(wire.BLOCKED, None)
    if request.id == call.task_id:
        for name, group in wire.message_group_option(request.properties).items():
            options.setdefault(name, group)
    _route_to_current_queue(options, request.delivery_info or {})


def _route_to_current_queue(options: dict[str, Any], delivery: Mapping[str, Any]) -> None:
    """Bypass the exchange, which would copy the task to every bound queue, unless the caller chose a new route."""
    own_queue = delivery.get("queue") or (None if delivery.get("exchange") else delivery.get("routing_key"))
    is_rerouted = any(
        options.get(name) not in (None, delivery.get(name)) for name in ("exchange", "routing_key")
    )
    if own_queue and options.get("queue") == own_queue and not is_rerouted:
        options.update(exchange="", exchange_type="direct", routing_key=own_queue)


def _add_flow_control_headers(call: _OutgoingCall) -> None:
    task, policy, headers, options = call.task, call.policy, call.headers, call.options
    key, after = options.pop("key", None), options.pop("after", None)
    if after is not None:
        waits = dependency_headers(after)
        remove_inherited_after_option(options, waits)
        headers.update(waits if waits[wire.AFTER] else {})
    if key is not None:
        headers[wire.KEY] = canonical_limit_key(task, key)
    elif wire.KEY not in headers and (policy_has_flow_control(policy) or wire.AFTER in headers):
        headers[wire.KEY] = (
            key_from_task_arguments(task, call.args, call.kwargs) if policy.key is not None else ""
        )
    if policy.batch is not None and wire.CALLS not in headers:
        require_single_call_argument(task, call.args, call.kwargs)
        if call.has_follow_up_tasks:
            headers[wire.ALONE] = True
    if not is_unique_or_debounced(policy) or wire.EQUAL in headers or task.app.conf.task_always_eager:
        return
    if task.app.current_worker_task is None and not options.get("parent_id") and RUNNING_UNIQUE.get():
        options["parent_id"] = RUNNING_UNIQUE.get()
    # Something waits for such a call by its own id, or it may never be sent.
    is_exclusive = call.task_id is not None or call.has_follow_up_tasks or bool(options.get("group_id"))
    is_exclusive = is_exclusive or wire.AFTER in headers or CURRENT_OUTBOX_BLOCK.get() is not None
    if policy.debounce is not None:
        if is_exclusive or options.get("eta") or options.get("countdown"):
            return
        options["countdown"] = policy.debounce.quiet.total_seconds()
    headers[wire.EQUAL] = deduplication_key(task, call.args, call.kwargs, headers[wire.KEY])
    if not is_exclusive:
        headers[wire.MERGE] = "new"
