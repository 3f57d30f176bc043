"""The public API for tasks that wait for events: `wait_for` and `tell`."""

from __future__ import annotations

import time
from base64 import b64decode, b64encode
from datetime import timedelta
from typing import Any
from uuid import uuid4

import msgspec
from celery import Celery, current_app
from celery.canvas import Signature
from celery.result import AsyncResult

from celeriac.errors import AppError, CoordinationError
from celeriac.flow.control import get_flow_control
from celeriac.flow.permits.worker_limits import is_any_worker_sweeping_store
from celeriac.flow.waits.mailboxes import TELL_TASK, Mailboxes
from celeriac.flow.waits.values import StoredValue, ValueCodec
from celeriac.message.dependencies import AwaitedEvent
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK
from celeriac.runtime import runtime_of
from celeriac.units import parse_duration

__all__ = ["TELL_TASK", "event_codec", "register_emit_event_task", "tell", "validated_event", "wait_for"]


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
    result: AsyncResult = then.apply_async(after=validated_event(event, key, until))
    return result


def tell(event: str, *, key: object = "", value: object = None, app: Celery | None = None) -> int:
    """Report an event, and release the tasks that are waiting for it.

    Inside `celeriac.outbox`, the event is reported only if the transaction commits.

    Args:
        event: The name of the event.
        key: The key that was passed to `wait_for` or `receive`.
        value: What `receive` returns. It can be anything that a step can return.
        app: Defaults to the current app.

    Returns:
        The number of released tasks. Inside an outbox block this is 0, because they are released later.

    Raises:
        AppError: If `event` is invalid, or the app has no plan.
        StepError: If `value` cannot be serialized.
        CoordinationError: If the coordination store is unavailable.
    """
    name = str(validated_event(event, key))
    target_app: Any = current_app if app is None else app
    flow = get_flow_control(target_app)
    report_id = str(uuid4())
    stored = None if value is None else event_codec(target_app, name).encode(value, event)

    def send_to_worker() -> None:
        # Workers of 0.2 accept only the name.
        encoded = () if stored is None else (b64encode(msgspec.msgpack.encode(stored)).decode(),)
        target_app.send_task(
            TELL_TASK, (name, *encoded), task_id=report_id, argsrepr=repr((name,)), ignore_result=True
        )

    if CURRENT_OUTBOX_BLOCK.get() is not None:
        send_to_worker()
        return 0
    released = _report(target_app, name, report_id, stored)
    if flow.context.store_may_be_unreachable_for_workers and not is_any_worker_sweeping_store(flow.context):
        # The waiting tasks are in the store of a worker on another machine.
        send_to_worker()
    if (simulated := runtime_of(target_app).simulated_worker) is not None:
        simulated.on_release()
    return released


def _report(app: Celery, event: str, report_id: str, value: StoredValue | None) -> int:
    flow = get_flow_control(app)
    return Mailboxes(flow.context).report(event, report_id, value, flow.emit_event) + flow.emit_event(event)


def event_codec(app: Celery, event: str) -> ValueCodec:
    """Return the codec for the values of an event with its key. They are protected like the task `celery.tell`."""
    return ValueCodec(app, TELL_TASK, event, app.conf.task_serializer)


def register_emit_event_task(app: Celery) -> None:
    """Register the built-in task that emits an event. It carries events through the outbox or the broker."""

    def emit_event_task(task: Any, event: str, encoded: str | None = None) -> None:
        value = None if encoded is None else msgspec.msgpack.decode(b64decode(encoded), type=StoredValue)
        _report(app, event, task.request.id or str(uuid4()), value)

    if TELL_TASK not in app.tasks:
        options: dict[str, Any] = {
            "autoretry_for": (CoordinationError,),
            "bind": True,
            "max_retries": None,
            "default_retry_delay": 5,
        }
        app.task(name=TELL_TASK, shared=False, lazy=False, ignore_result=True, **options)(emit_event_task)


def validated_event(name: object, key: object, until: float | None = None) -> AwaitedEvent:
    """Return an event with its key as text, or raise `AppError` if its name is invalid."""
    if not isinstance(name, str) or not name or "=" in name:
        raise AppError(
            "APP-065",
            f"{name!r} is not a valid event name",
            at="event",
            fix='use a non-empty string, such as "paid"',
        )
    return AwaitedEvent(name, str(key), until)
