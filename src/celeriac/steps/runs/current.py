"""Gives the current task its steps, and runs its coroutines with them."""

import asyncio
import inspect
import math
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from celeriac.internals.celery import call_as_task
from celeriac.steps.children.cancelled import wait_for_cancelled_children
from celeriac.steps.runs.interruptions import Cancellation, Interruption
from celeriac.steps.runs.run import ResumableRun
from celeriac.steps.runs.scopes import Mode
from celeriac.steps.runs.session import Session
from celeriac.steps.runs.task_run import (
    CURRENT_RUN,
    WORKER,
    TaskRun,
    delivered_arguments,
    delivery_of,
    time_limits_of,
)
from celeriac.system.cancellation import ending_cancellations, raising_original

_creating = threading.Lock()


def steps_of(run: TaskRun) -> ResumableRun | None:
    """Return the steps of a run, or None if no worker with a plan is running it. This makes no request."""
    if run.steps is None and run.flow is not None and not run.request.is_eager:
        arguments = delivered_arguments(run)
        session = Session(run, run.flow, delivery_of(run, arguments))
        steps = ResumableRun(session, arguments, _time_limit_s(run), wait_for_cancelled_children)
        with _creating:
            if run.steps is None:
                run.steps = steps
                run.hold(steps)
    return run.steps


async def await_as_main_task[T](coroutine: Awaitable[T]) -> T:
    """Await a task's coroutine. If it fails or returns while steps are running, let them store their results."""
    run = CURRENT_RUN.get()
    if run is None or run.main_task is not None:
        return await coroutine
    run.main_task = main_task = asyncio.current_task()
    try:
        with raising_original(), ending_cancellations(main_task):
            try:
                result = await coroutine
            except Cancellation:
                if run.steps is not None:
                    await run.steps.stopper.let_coroutines_clean_up()
                raise
    except asyncio.CancelledError:
        if run.steps is None or not run.steps.stopper.is_unwinding:
            raise
        raise Interruption from None
    except Exception, Cancellation:
        if run.steps is not None:
            await run.steps.stopper.let_steps_finish()
        raise
    else:
        if run.steps is not None:
            await run.steps.stopper.let_steps_finish()
        return result
    finally:
        run.main_task = None


def _time_limit_s(run: TaskRun) -> float:
    soft_s, hard_s = time_limits_of(run)
    return min(map(float, filter(None, (soft_s, hard_s or WORKER.default_hard_s))), default=math.inf)


class _AsyncMode(Mode):
    is_async = True

    @property
    def can_wait_for_others(self) -> bool:
        return True

    async def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if inspect.iscoroutinefunction(function):
            return await function(*args, **kwargs)
        call = partial(function, *args, **kwargs)
        if (run := CURRENT_RUN.get()) is not None:
            call = partial(call_as_task, run.task, run.request, call)
        result = await asyncio.to_thread(call)
        return await result if inspect.isawaitable(result) else result

    async def request[T](self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


ASYNC: Mode = _AsyncMode()
