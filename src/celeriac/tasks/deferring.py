"""Deferral: a task that must wait is sent again, and its current message is then acknowledged."""

from __future__ import annotations

from typing import NoReturn
from uuid import uuid4

from celery.exceptions import Reject

from celeriac.errors import CoordinationError, NotNow
from celeriac.events import emit
from celeriac.flow.exceptions import OUTAGE_WAIT, TaskDeferred, deferral_reason
from celeriac.flow.identity import short_sha256_digest
from celeriac.message import TaskMessage, wire
from celeriac.protocols import BoundTask


def defer(task: BoundTask, message: TaskMessage, refusal: NotNow) -> NoReturn:
    """Republish the running task to run later.

    Raises:
        TaskDeferred: Once the task has been sent back.
        Reject: If that failed, so that the broker redelivers the current message.
    """
    request, delivery = task.request, task.request.delivery_info or {}
    message.deferrals = times = max(message.deferrals or 0, 0) + 1
    message.blocked = reason = deferral_reason(refusal)
    if crashes := delivery.get("deliveries"):
        message.crashes = crashes
    message.once = _hand_off_key(message, delivery.get("queue") or delivery.get("routing_key"))
    wait_s = refusal.wait.total_seconds()

    def republish(countdown: float) -> None:
        headers = message.own_headers()
        task.signature_from_request(
            request, countdown=countdown, retries=request.retries, headers=headers
        ).apply_async()

    try:
        try:
            republish(wait_s)
        except CoordinationError:
            republish(wait_s := OUTAGE_WAIT.total_seconds())
    except Exception as error:
        raise Reject(f"it cannot run yet, and deferring it failed: {error!r}", requeue=True) from error
    fields = {"task": task.name, "task_id": request.id, "why": refusal.message, "times": times}
    if wait_s:
        emit("tasks", "task.held", wait_s=wait_s, **fields)
    else:
        emit("tasks", "task.in_line", **fields)
    # Celery formats the whole traceback of an `Ignore`, which takes milliseconds with its causes.
    raise TaskDeferred(refusal.message, reason) from None


def _hand_off_key(message: TaskMessage, queue: str | None) -> str:
    """Return a key that repeats only if the same message is redelivered and deferred again.

    The task id is not enough, because `replace()`, unique tasks and explicit ids reuse it. The place is not reused.
    """
    if message.place is None:
        return wire.HELD_ONCE + uuid4().hex
    counters = map(message.headers.get, wire.COUNTERS)
    return wire.HELD_ONCE + short_sha256_digest(repr([message.id, message.retries, queue, *counters]))
