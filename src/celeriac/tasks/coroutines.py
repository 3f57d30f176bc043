"""Support for `async def` tasks, which Celery's synchronous tracer cannot run by itself."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import lru_cache
from typing import Any

from greenlet import getcurrent

from celeriac.errors import TaskError
from celeriac.tasks.event_loops import run_in_process_loop
from celeriac.tasks.typed.waiting import wait_until_ready

#: The asyncio executor's greenlets have a method with this name, which runs a coroutine on the pool's loop.
DRIVER = "celeriac_run_coroutine"

#: Context managers that wrap every task's coroutine. Frameworks use them to clean up in the same loop.
AROUND: list[Callable[[], AbstractAsyncContextManager[None]]] = []


@lru_cache(maxsize=4096)
def is_async_function(function: Callable[..., Any]) -> bool:
    """Return whether a function, or any function that it wraps as a decorator, is an `async def`."""
    return inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction))


def run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a task's coroutine on the process's event loop and return its result.

    Raises:
        TaskError: If a `CancelledError` escapes from the coroutine (TASK-001).
    """
    drive = getattr(getcurrent(), DRIVER, None)
    for around in AROUND:
        coroutine = _await_inside_context_manager(around, coroutine)
    try:
        if drive is not None:
            return drive(coroutine)
        return run_in_process_loop(coroutine)
    except asyncio.CancelledError as error:
        # `CancelledError` is a `BaseException`, which would end the slot instead of failing the task.
        raise TaskError(
            "TASK-001",
            "the task raised asyncio.CancelledError, because something that it awaited was cancelled",
            fix="catch asyncio.CancelledError around that await",
        ) from error


async def _await_inside_context_manager(
    around: Callable[[], AbstractAsyncContextManager[None]], coroutine: Coroutine[Any, Any, Any]
) -> Any:
    async with around():
        return await coroutine


def is_event_loop_running() -> bool:
    """Return whether an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def result_of(result: Any, timeout: float | None = None) -> Any:
    """Wait for a task's result without blocking the event loop. This is the async version of `result.get()`.

    Args:
        result: An `AsyncResult` or a `GroupResult`.
        timeout: The maximum time to wait in seconds, or None for no limit.

    Raises:
        TaskError: If the timeout expires (TASK-002). If the task failed, its exception is raised instead.
    """
    try:
        async with asyncio.timeout(timeout) as deadline:
            await wait_until_ready(result)
    except TimeoutError:
        if not deadline.expired():
            raise
        raise TaskError(
            "TASK-002",
            f"task {result.id} has no result after {timeout:g} s",
            fix="increase the timeout, or run `celeriac why` to see the task's state",
        ) from None
    # Celery forbids `get()` in a task because it could block, but this result is already available.
    return await asyncio.to_thread(result.get, disable_sync_subtasks=False)
