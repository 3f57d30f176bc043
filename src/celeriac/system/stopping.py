"""Graceful shutdown on SIGTERM or Ctrl-C."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

_has_received_stop_signal = False


def has_received_stop_signal() -> bool:
    """Return whether a handler from `make_stop_signal_handler` has run."""
    return _has_received_stop_signal


def make_stop_signal_handler(stop: Callable[[], object]) -> Callable[[int, FrameType | None], None]:
    """Return a signal handler that calls `stop` in a new thread.

    Calling it in the main thread could deadlock, because that thread may already hold a lock that `stop` needs. For
    example, `make` forwards a signal that its process group has already received, so a second signal can interrupt
    the first `stop`.
    """

    def on_stop_signal(_number: int, _frame: FrameType | None) -> None:
        global _has_received_stop_signal  # noqa: PLW0603 - a signal applies to the whole process
        _has_received_stop_signal = True
        # Threads cannot be started during interpreter shutdown, when `stop` is no longer needed.
        with suppress(RuntimeError):
            threading.Thread(target=stop, name="stop").start()

    return on_stop_signal


@contextmanager
def stop_on_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` on SIGTERM or SIGINT within the block. This has no effect outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with handle_stop_signals(make_stop_signal_handler(stop)):
        yield


@contextmanager
def handle_stop_signals(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Install a handler of SIGTERM and SIGINT within the block. Only the main thread may call this."""
    previous_handlers = {number: signal.signal(number, handler) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, previous in previous_handlers.items():
            signal.signal(number, previous)
