"""Threads for the `async def` tasks whose context must be kept from other tasks.

A signal handler, a base class or a decorator can keep a tenant in a `threading.local`, and Django keeps its connections
in one. As on the `threads` executor, the thread of such a task runs the tracer and each step of the coroutine.
"""

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import lru_cache, partial
from queue import SimpleQueue
from typing import Any

from celery import Celery, current_app, signals
from greenlet import getcurrent

from celeriac.executors.statements import find_statement_of_thread
from celeriac.internals.celery import signal_receivers, unproxy
from celeriac.runtime import find_runtime
from celeriac.system.task_commands import COMMANDS
from celeriac.tasks.coroutines import AROUND, THREAD_DRIVER
from celeriac.tasks.event_loops import AnyCoroutine, InterruptibleCoroutine, run_in_calling_thread

#: These keep their state in the task's request, in its greenlet or in context variables.
_WITHOUT_THREAD_STATE = {"celery", "celeriac", "ddtrace", "opentelemetry", "sentry_sdk"}
_MAX_IDLE_THREADS = 100
#: The inboxes of the threads that are waiting for another task.
_idle: deque[SimpleQueue[Callable[[], None]]] = deque()


def may_have_thread_context(task: Any) -> bool:
    """Return whether a framework or the application can set up thread-local state before a task's coroutine starts."""
    if AROUND or getattr(find_runtime(task.app), "hooks", None):
        return True
    return _has_foreign_wrapper(task, len(signals.task_prerun.receivers))


@lru_cache(maxsize=4096)
def _has_foreign_wrapper(task: Any, _receivers: int) -> bool:
    for function in _functions_around(task):
        # `functools.wraps` copies `__module__`, but not the globals.
        module = getattr(function, "__globals__", {}).get("__name__", "")
        if module.partition(".")[0] not in _WITHOUT_THREAD_STATE:
            return True
    return False


def _functions_around(task: Any) -> Iterator[object]:
    yield from signal_receivers(signals.task_prerun)
    for kind in type(task).__mro__:
        yield from (vars(kind)[name] for name in ("__call__", "before_start") if name in vars(kind))
    function = task.run
    while hasattr(function, "__wrapped__"):
        yield function
        function = function.__wrapped__


class ThreadedCall:
    """Runs a task's tracer in a thread of its own. Only the loop's thread may call the public methods."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function
        self._loop = asyncio.get_running_loop()
        self._thread_id = 0
        self._coroutines: list[tuple[InterruptibleCoroutine, contextvars.Context]] = []
        #: An interruption that has arrived while no coroutine was running.
        self._pending: BaseException | None = None

    async def run(self) -> object:
        """Return the function's result."""
        outcome: Future[object] = Future()
        call = partial(contextvars.copy_context().run, self._call, unproxy(current_app), outcome)
        if _idle:
            _idle.pop().put(call)
        else:
            inbox: SimpleQueue[Callable[[], None]] = SimpleQueue()
            inbox.put(call)
            threading.Thread(target=_serve, args=(inbox,), name="asyncio-task", daemon=True).start()
        return await asyncio.wrap_future(outcome)

    def interrupt(self, error: BaseException) -> None:
        """Raise an exception at the coroutine's current `await`, and cancel the statement that it is waiting for."""
        if not self._coroutines:
            self._pending = error
            return
        for coroutine, context in self._coroutines:
            context.run(COMMANDS.note_interruption)
            coroutine.raise_at_await(error)
        if statement := find_statement_of_thread(self._thread_id):
            # The loop's own threads may all be busy.
            threading.Thread(target=statement.cancel, name="celeriac-cancel-statement", daemon=True).start()

    def _call(self, app: Celery, outcome: Future[object]) -> None:
        outcome.set_running_or_notify_cancel()
        self._thread_id = threading.get_ident()
        app.set_current()
        setattr(getcurrent(), THREAD_DRIVER, self._run_coroutine)
        try:
            outcome.set_result(self._function())
        except BaseException as error:
            outcome.set_exception(error)
        finally:
            delattr(getcurrent(), THREAD_DRIVER)

    def _run_coroutine(self, coroutine: AnyCoroutine) -> object:
        on_start = partial(self._track, contextvars.copy_context())
        return run_in_calling_thread(self._loop, coroutine, on_start)

    def _track(self, context: contextvars.Context, coroutine: InterruptibleCoroutine) -> None:
        entry = (coroutine, context)
        self._coroutines.append(entry)
        coroutine.task.add_done_callback(lambda _: self._coroutines.remove(entry))
        pending = self._pending
        self._pending = None
        if pending is not None:
            self.interrupt(pending)


def _serve(inbox: SimpleQueue[Callable[[], None]]) -> None:
    while True:
        inbox.get()()
        if len(_idle) >= _MAX_IDLE_THREADS:
            return
        _idle.append(inbox)
