"""Shared disk syncs for the messages with which a worker continues a task: its retry, or its chain's next step.

Such a message is committed before the task's acknowledgement, in the same log. A power failure that undoes the message
therefore undoes the acknowledgement too, and the redelivered task sends the message again. The message only has to
reach the disk before the task's result, which is in another file, so one sync per batch of results is enough.

Every other message, including one that a task's own code sends, is synced before the send returns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from celeriac.compat.celery import current_task
from celeriac.message import wire
from celeriac.transports.sending import OutgoingMessage


def find_sync_deferrer(outgoing: Sequence[OutgoingMessage]) -> Callable[[Callable[[], None]], None] | None:
    """Return a function that defers a disk sync until just before the running task's result is stored.

    Return None unless the message is that task's retry or next step. The caller must then sync immediately.
    """
    task = current_task()
    if (
        task is not None
        and task.acks_late
        and len(outgoing) == 1
        and _is_retry_or_next_chain_step(outgoing[0], task.request)
    ):
        # Other result backends write immediately.
        return getattr(task.backend, "sync_before_outcome", None)
    return None


def _is_retry_or_next_chain_step(message: OutgoingMessage, request: Any) -> bool:
    headers = message.message["headers"] or {}
    task_id = headers.get("id")
    if request.called_directly or request.is_eager or not task_id:
        return False
    # The coordination store records these sends, and is synced independently.
    if not (wire.FLOW_CONTROL.isdisjoint(headers) and wire.FLOW_CONTROL.isdisjoint(request.headers or ())):
        return False
    if task_id == request.id:
        return bool(headers.get("retries") == request.retries + 1)
    next_step = getattr(request, "celeriac_next_step", None)
    return isinstance(next_step, dict) and (next_step.get("options") or {}).get("task_id") == task_id
