"""Marks the replacement of a resumable task, so that a copy of it continues the same checkpoints.

A task whose worker dies in `replace()` is redelivered, and sends its replacement a second time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from celeriac.message import TaskMessage
from celeriac.steps.task_run import CURRENT_RUN


def marking_replacement(send: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a task's `on_replace`."""

    @wraps(send)
    def send_replacement(sig: Any) -> Any:
        run = CURRENT_RUN.get()
        if (
            run is not None
            and run.steps is not None
            and (origin := run.steps.session.origin_of_replacement())
        ):
            _mark(sig, run.request.id, origin)
        return send(sig)

    return send_replacement


def _mark(signature: Any, task_id: str, origin: str) -> None:
    """Mark the task that takes over the id. The other tasks of a workflow have new ids in each copy."""
    if signature.subtask_type == "chain":
        for part in signature.tasks:
            _mark(part, task_id, origin)
    elif signature.subtask_type == "chord" and signature.body is not None:
        _mark(signature.body, task_id, origin)
    elif signature.subtask_type is None and signature.id == task_id:
        message = TaskMessage(headers=dict(signature.options.get("headers") or {}))
        message.replaces = origin
        signature.set(headers=message.headers)
