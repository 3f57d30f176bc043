"""Waiting for a result in an event loop, without holding a thread for the duration of the wait."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from celery.backends.base import DisabledBackend
from celery.result import AsyncResult, EagerResult

from celeriac.events import emit
from celeriac.lazy_names import loaded_names
from celeriac.steps.runs.task_run import CURRENT_RUN
from celeriac.system.threads import run_in_thread
lazy from celeriac.backends.redis.listener import listener_for

__dir__ = loaded_names(globals())

_FIRST_INTERVAL_S = 0.005
_MAX_INTERVAL_S = 0.25
#: A notification can be lost with its connection, so the result is also read at this interval.
NOTIFIED_INTERVAL_S = 1.0
_WARN_AFTER_S = 30.0
_HELD_SLOT = (
    "The task that is waiting keeps its slot. If such tasks occupy all slots of a pool, the tasks that they wait for "
    "cannot start. Wait with celeriac.acall(), which frees the slot"
)


async def wait_for_result(result: AsyncResult, timeout_s: float | None) -> str | None:
    """Wait until a result is ready. After the timeout, describe the problem instead. A task warns of a long wait."""
    run = CURRENT_RUN.get()
    warning = None
    if run is not None and not run.request.is_eager:
        fields = {
            "task": run.task.name,
            "task_id": run.request.id,
            "awaited": result.id,
            "advice": _HELD_SLOT,
        }
        warn = partial(emit, "tasks", "task.holds_slot", **fields)
        warning = asyncio.get_running_loop().call_later(_WARN_AFTER_S, warn)
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            await wait_until_ready(result)
    except TimeoutError:
        if not deadline.expired():
            raise
        return f"task {result.id} has no result after {timeout_s:g} s" + (
            f". {_HELD_SLOT}" if warning else ""
        )
    finally:
        if warning is not None:
            warning.cancel()
    return None


async def wait_until_ready(
    result: AsyncResult, is_ready: Callable[[], Awaitable[bool]] | None = None
) -> None:
    """Return once `result.get()` would no longer block.

    Redis and PostgreSQL notify the caller. Other backends, and the results of groups, are polled.

    Args:
        result: An `AsyncResult` or `GroupResult`.
        is_ready: Reads the backend. Defaults to calling `result.ready()` in a thread.
    """
    if isinstance(result, EagerResult) or getattr(result, "ignored", False):
        return
    if isinstance(result.backend, DisabledBackend):
        return
    loop = asyncio.get_running_loop()
    changed = asyncio.Event()

    def wake_waiter() -> None:
        with suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(changed.set)

    with _subscribe_to_result_changes(result, wake_waiter) as is_notified:
        interval_s = NOTIFIED_INTERVAL_S if is_notified else _FIRST_INTERVAL_S
        while not await (is_ready() if is_ready else run_in_thread(result.ready)):
            with suppress(TimeoutError):
                async with asyncio.timeout(interval_s):
                    await changed.wait()
            changed.clear()
            if not is_notified:
                interval_s = min(interval_s * 1.5, _MAX_INTERVAL_S)


@contextmanager
def _subscribe_to_result_changes(result: Any, wake: Callable[[], None]) -> Iterator[bool]:
    """Call `wake` from another thread when the result may have changed. Yield whether the backend supports that."""
    backend = result.backend
    if not isinstance(result, AsyncResult):
        yield False
    elif hasattr(backend, "notify_on_change"):
        with backend.notify_on_change(result.id, wake):
            yield True
    # Celery imports redis-py with this module, so a process that does not use it should not import it.
    elif (redis := sys.modules.get("celery.backends.redis")) and isinstance(backend, redis.RedisBackend):
        with listener_for(backend).notifying(backend.get_key_for_task(result.id), lambda *_: wake()):
            yield True
    else:
        yield False
