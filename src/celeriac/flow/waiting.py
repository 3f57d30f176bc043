"""The public API for tasks that wait for other tasks or events: the `after=` option, `wait_for` and `tell`."""

from __future__ import annotations

import time
from collections import UserList
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from celery import Celery, current_app
from celery.canvas import Signature
from celery.result import AsyncResult, EagerResult, GroupResult

from celeriac import wire
from celeriac.errors import AppError, CoordinationError
from celeriac.flow.control import get_flow_control
from celeriac.flow.worker_limits import is_any_worker_sweeping_store
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK
from celeriac.units import parse_duration

#: The prefix marks it as built in, so that task listings omit it.
TELL_TASK = "celery.tell"


class AwaitedEvent(NamedTuple):
    """An event that a task waits for. `until` is its timeout in epoch seconds, if it has one."""

    name: str
    key: str
    until: float | None = None

    def __str__(self) -> str:
        return f"{self.name}={self.key}" if self.key else self.name


def dependency_headers(after: Any) -> dict[str, Any]:
    """Return the headers for an `after=` option: an event, or one or more task results or ids.

    Raises:
        AppError: If `after` is anything else.
    """
    if isinstance(after, AwaitedEvent):
        until = {} if after.until is None else {wire.UNTIL: after.until}
        return {wire.AFTER: [f"event/{after}"], **until}
    predecessors = dict(_iter_awaited_task_ids(after))
    headers = {wire.AFTER: [f"after/{task_id}" for task_id in predecessors]}
    if ignored := [task_id for task_id, is_ignored in predecessors.items() if is_ignored]:
        headers[wire.AFTER_IGNORED] = ignored
    return headers


def _iter_awaited_task_ids(after: Any) -> Iterable[tuple[str, bool]]:
    """Yield each task id, and whether that task is known to have been sent with its result ignored."""
    if isinstance(after, str) and after:
        yield after, False
    elif isinstance(after, GroupResult):
        yield from _iter_awaited_task_ids(after.results)
    elif isinstance(after, AsyncResult):
        # A task that ran eagerly has already finished.
        if not isinstance(after, EagerResult):
            yield str(after.id), bool(after.ignored)
    elif isinstance(after, Iterable) and not isinstance(after, str | bytes | dict):
        for item in after:
            yield from _iter_awaited_task_ids(item)
    else:
        raise AppError(
            "APP-066",
            f"a task cannot run after {after!r}",
            at="after",
            fix="pass AsyncResult objects or task ids as `after`",
        )


def wait_for(
    event: str, *, then: Signature, key: object = "", timeout: str | timedelta | None = None
) -> AsyncResult:
    """Send a task that runs once `tell` reports an event. It occupies no worker while it waits.

    Args:
        event: The name of the event. One that was reported within the last day also counts.
        then: The signature to run. It can be a chain, a group or a chord.
        key: Selects one event of that name, such as an order number.
        timeout: How long to wait, such as "3d". After that the task fails and becomes a dead letter.

    Returns:
        The result of `then`.

    Raises:
        AppError: If `event`, `then` or `timeout` is invalid.
    """
    if not isinstance(then, Signature):
        raise AppError(
            "APP-067", f"{then!r} cannot wait for an event", at="then", fix="give a signature: task.s(…)"
        )
    try:
        duration = parse_duration(timeout) if isinstance(timeout, str) else timeout
    except ValueError as error:
        raise AppError("APP-068", str(error), at="timeout", fix='write it like "3d"') from error
    until = None if duration is None else time.time() + duration.total_seconds()
    result: AsyncResult = then.apply_async(after=_build_validated_event(event, key, until))
    return result


def tell(event: str, *, key: object = "", app: Celery | None = None) -> int:
    """Report an event, and release the tasks that are waiting for it.

    Inside `celeriac.outbox`, the event is reported only if the transaction commits.

    Args:
        event: The name of the event.
        key: The key that was passed to `wait_for`.
        app: Defaults to the current app.

    Returns:
        The number of released tasks. Inside an outbox block this is 0, because they are released later.

    Raises:
        AppError: If `event` is invalid, or the app has no plan.
        CoordinationError: If the coordination store is unavailable.
    """
    name = str(_build_validated_event(event, key))
    target_app: Any = current_app if app is None else app
    flow = get_flow_control(target_app)
    if CURRENT_OUTBOX_BLOCK.get() is not None:
        target_app.send_task(TELL_TASK, (name,), ignore_result=True)
        return 0
    released = flow.emit_event(name)
    if flow.context.store_may_be_unreachable_for_workers and not is_any_worker_sweeping_store(flow.context):
        # The waiting tasks are in the store of a worker on another machine.
        target_app.send_task(TELL_TASK, (name,), ignore_result=True)
    return released


def register_emit_event_task(app: Celery) -> None:
    """Register the built-in task that emits an event. It carries events through the outbox or the broker."""

    def emit_event_task(event: str) -> None:
        get_flow_control(app).emit_event(event)

    if TELL_TASK not in app.tasks:
        options: dict[str, Any] = {
            "autoretry_for": (CoordinationError,),
            "max_retries": None,
            "default_retry_delay": 5,
        }
        app.task(name=TELL_TASK, shared=False, lazy=False, ignore_result=True, **options)(emit_event_task)


def remove_inherited_after_option(options: Mapping[str, Any], waits: Mapping[str, Any]) -> None:
    """Remove `after` from the chord body or chain in a call's options. Celery copies a canvas's options there."""
    pending = [options.get("chord"), options.get("chain")]
    while pending:
        item = pending.pop()
        if isinstance(item, Signature):
            if "after" in item.options and dependency_headers(item.options["after"]) == waits:
                del item.options["after"]
            pending += (item.options.get(name) for name in ("chord", "chain"))
            pending += (item.kwargs.get(name) for name in ("tasks", "header", "body"))
        elif isinstance(item, list | tuple | UserList):
            pending += item


def _build_validated_event(name: object, key: object, until: float | None = None) -> AwaitedEvent:
    if not isinstance(name, str) or not name or "=" in name:
        raise AppError(
            "APP-065",
            f"{name!r} is not a valid event name",
            at="event",
            fix='use a non-empty string, such as "paid"',
        )
    return AwaitedEvent(name, str(key), until)
