"""Bulk sending of tasks, with as few round trips as the broker allows."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any

from celery import current_app
from celery.canvas import Signature
from celery.result import AsyncResult

#: One item for `send_many`: a signature, or a tuple of the task, its args, kwargs and `apply_async` options.
Call = Any


def send_many(calls: Iterable[Call], *, app: Any = None) -> list[AsyncResult]:
    """Send many tasks in order, with as few round trips as the broker allows.

    Every message is prepared before any is sent, so an invalid call sends nothing.

    Args:
        calls: Signatures, including chains, groups and chords, or tuples of `(task, args, kwargs, options)`. In a
            tuple, the task may be given by name, and the other items may be omitted.
        app: Defaults to the app of the first task.

    Returns:
        The results, in the same order.

    Raises:
        PartlySent: If the broker failed after accepting some of the tasks.
        NotSent: If it accepted none.
        QueueFull: If a queue had no room for the first batch.
    """
    call_list = list(calls)
    if not call_list:
        return []
    app = app or _app_of_call(call_list[0])
    if app.conf.task_always_eager:
        return [_send_call(app, call, None) for call in call_list]
    with app.producer_or_acquire(None) as producer:
        # kombu has batches since 5.7.
        collecting: Any = getattr(producer, "collect_batch", None) or getattr(producer, "batch", nullcontext)
        with collecting():
            return [_send_call(app, call, producer) for call in call_list]


def _app_of_call(call: Call) -> Any:
    task = call if isinstance(call, Signature) else call[0]
    return current_app if isinstance(task, str) else task.app


def _send_call(app: Any, call: Call, producer: Any) -> Any:
    options = {} if producer is None else {"producer": producer}
    if isinstance(call, Signature):
        return call.apply_async(**options)
    task, args, kwargs, call_options, *rest = (
        (*call, *(None, {}, {})[len(call) - 1 :]) if len(call) < 4 else call
    )
    if rest:
        raise TypeError("a call is (task, args, kwargs, options), where only the task is required")
    options |= call_options or {}
    if isinstance(task, str):
        return app.send_task(task, args or (), kwargs or {}, **options)
    return task.apply_async(args or (), kwargs or {}, **options)
