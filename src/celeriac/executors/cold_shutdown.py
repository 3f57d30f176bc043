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
from traceback import walk_stack
from types import FrameType

_EVENT_LOOP_MODULE = "kombu.asynchronous.hub"
#: The event loop's other functions are not safe to interrupt. Callbacks call them, and some hold the loop's lock.
_BETWEEN_CALLBACKS = ((_EVENT_LOOP_MODULE, "create_loop"), ("kombu.utils.eventio", "poll"))
#: These also run outside the event loop, as during a warm shutdown.
_UNINTERRUPTIBLE_MODULES = (
    "celeriac.executors.processes.dispatcher",
    "celeriac.transports.",
    "celeriac.stores.",
    "amqp.",
)
_RETRY_S = 0.001
#: After this long, the main thread is waiting for an unresponsive server, which must not prevent the shutdown.
_MAX_DELAY_S = 2.0


class _DeferringHandler:
    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self._handler = handler
        self._deadline = 0.0

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._deadline = self._deadline or time.monotonic() + _MAX_DELAY_S
        if frame is not None and _is_busy(frame) and time.monotonic() < self._deadline:
            send_sigquit_after(_RETRY_S)
        else:
            self._handler(number, frame)


def _is_busy(frame: FrameType) -> bool:
    """Return whether a frame is part of a step of the event loop, or of other work on a message."""
    modules = [str(caller.f_globals.get("__name__")) for caller, _ in walk_stack(frame)]
    is_in_step = (
        _EVENT_LOOP_MODULE in modules and (modules[0], frame.f_code.co_name) not in _BETWEEN_CALLBACKS
    )
    return is_in_step or any(module.startswith(_UNINTERRUPTIBLE_MODULES) for module in modules)


def defer_cold_shutdown_while_dispatching() -> None:
    """Make the current handler of SIGQUIT wait until the main thread is between two messages."""
    handler = signal.getsignal(signal.SIGQUIT)
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and callable(handler) and not isinstance(handler, _DeferringHandler):
        signal.signal(signal.SIGQUIT, _DeferringHandler(handler))


def send_sigquit_after(delay_s: float) -> None:
    """Start a cold shutdown of this process after a delay. A signal handler may call this."""

    def send() -> None:
        time.sleep(delay_s)
        os.kill(os.getpid(), signal.SIGQUIT)

    # `Thread.start` would block, which gevent forbids in a signal handler.
    start_new_thread(send, ())
