"""Keeps a cold shutdown from starting in the middle of the main thread's work on a message.

Celery runs a cold shutdown inside the handler of SIGQUIT, which interrupts the main thread at any point. The shutdown
settles messages and stops the pool. It would find a message's records half updated, or wait forever for a lock that its
own thread holds, or for a child process that has been sent half a task.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from _thread import start_new_thread
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from traceback import walk_stack
from types import FrameType
from typing import Any

from billiard.common import REMAP_SIGTERM
from celery import signals

# Each of these matches the start of a function's module and qualified name.
_COLD_SHUTDOWN = "celery.apps.worker.on_cold_shutdown"
_EVENT_LOOP = "kombu.asynchronous.hub."
_BETWEEN_CALLBACKS = (
    "kombu.asynchronous.hub.Hub.create_loop",
    *(f"kombu.utils.eventio.{poller}.poll" for poller in ("_epoll", "_kqueue", "_poll", "_select")),
)
#: These work on messages outside the event loop too, as during a warm shutdown.
_MESSAGE_HANDLING = (
    "celeriac.executors.processes.dispatcher.",
    "celeriac.transports.",
    "celeriac.stores.",
    "amqp.",
)
#: These hold a lock that the shutdown takes.
_LOCKING = (
    "celeriac.history.task_events.",
    "celeriac.system.loops.",
    "celeriac.compat.amqp.BufferedTcpTransport.write",
    "celery.events.dispatcher.",
    "amqp.method_framing.frame_writer",
    "kombu.asynchronous.hub.Hub.call_soon",
    "kombu.asynchronous.hub.Hub._pop_ready",
    "kombu.asynchronous.hub.Hub._on_wakeup",
    "kombu.clocks.",
)
_RETRY_S = 0.001
#: After this long, only a lock delays the shutdown, because the main thread may be waiting for an unresponsive server.
_MAX_DELAY_S = 2.0
#: Longer than the brokers' timeouts. A lock that is still held belongs to a write that may never return.
_MAX_LOCKED_DELAY_S = 30.0


class _DeferringHandler:
    def __init__(self, handler: Callable[[int, FrameType | None], object], max_delay_s: float) -> None:
        self._handler = handler
        self._max_delay_s = max_delay_s
        self._first_called_at = 0.0

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._first_called_at = self._first_called_at or time.monotonic()
        if time.monotonic() < self._first_called_at + self._allowed_delay_s(_interrupted_functions(frame)):
            _send_signal_after(number, _RETRY_S)
        else:
            self._handler(number, frame)

    def _allowed_delay_s(self, functions: list[str]) -> float:
        if any(function.startswith(_LOCKING) for function in functions):
            return _MAX_LOCKED_DELAY_S
        return self._max_delay_s if _is_busy(functions) else 0.0


def _interrupted_functions(frame: FrameType | None) -> list[str]:
    """Return the qualified names of the functions on the call stack, innermost first.

    If a cold shutdown is already running, return only the functions that it has called.
    """
    callers = walk_stack(frame) if frame is not None else ()
    names = (f"{caller.f_globals.get('__name__')}.{caller.f_code.co_qualname}" for caller, _ in callers)
    return list(takewhile(lambda name: name != _COLD_SHUTDOWN, names))


def _is_busy(functions: list[str]) -> bool:
    """Return whether the call stack is inside an event loop callback or is processing a message."""
    is_in_loop = any(function.startswith(_EVENT_LOOP) for function in functions)
    is_in_callback = is_in_loop and not functions[0].startswith(_BETWEEN_CALLBACKS)
    return is_in_callback or any(function.startswith(_MESSAGE_HANDLING) for function in functions)


def defer_signal(number: int, max_delay_s: float = _MAX_DELAY_S) -> None:
    """Wrap a signal's handler so that it is delayed while the main thread processes a message or holds a lock."""
    handler = signal.getsignal(number)
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and callable(handler) and not isinstance(handler, _DeferringHandler):
        signal.signal(number, _DeferringHandler(handler, max_delay_s))


def defer_cold_shutdown(worker: Any, *, runs_tasks_in_main_thread: bool) -> None:
    """Apply `defer_signal` to every signal that cancels tasks.

    Celery replaces its signal handlers during a shutdown, so the replacements are wrapped too.

    Args:
        worker: Celery's worker controller.
        runs_tasks_in_main_thread: Whether the executor is `solo`. If so, only a held lock delays a signal.
    """
    defer = partial(defer_signal, max_delay_s=0.0 if runs_tasks_in_main_thread else _MAX_DELAY_S)
    wait = worker.wait_for_soft_shutdown

    def defer_second_interrupt(sig: str, how: str, **_: Any) -> None:
        if sig == "SIGINT" and how == "Warm":
            defer(signal.SIGINT)

    def defer_signals_during_wait() -> None:
        defer(signal.SIGQUIT)
        defer(signal.SIGINT)
        if REMAP_SIGTERM == "SIGQUIT":
            defer(signal.SIGTERM)
        wait()

    defer(signal.SIGQUIT)
    signals.worker_shutting_down.connect(defer_second_interrupt, weak=False)
    worker.wait_for_soft_shutdown = defer_signals_during_wait


def send_sigquit_after(delay_s: float) -> None:
    """Start a cold shutdown of this process after a delay. A signal handler may call this."""
    _send_signal_after(signal.SIGQUIT, delay_s)


def _send_signal_after(number: int, delay_s: float) -> None:
    def send() -> None:
        time.sleep(delay_s)
        os.kill(os.getpid(), number)

    # `Thread.start` would block, which gevent forbids in a signal handler.
    start_new_thread(send, ())
