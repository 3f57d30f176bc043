"""Closes the connections of a pool process that has no work."""

import logging
import math
import threading
import time
import weakref
from collections.abc import Callable

from celeriac.system.forks import ProcessLocal, reset_after_fork
from celeriac.system.loops import BackgroundLoop
from celeriac.system.pool_process import SLOT

#: How long a connection may stay unused.
IDLE_S = 30.0

logger = logging.getLogger(__name__)


class MainThreadTimers:
    """Runs idle timers between tasks, so that a process with one thread does not need another.

    Attributes:
        is_enabled: Whether the main thread calls `run` whenever it waits for a task.
        started: The timers that it has started.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self.started: weakref.WeakSet[IdleTimer] = weakref.WeakSet()

    def run(self, wait_for_task: Callable[[float], object]) -> None:
        """Fire each timer when it is due, until none is left or `wait_for_task(timeout_s)` returns true."""
        while timer := min(self.started, key=lambda timer: timer.left_s, default=None):
            if wait_for_task(max(timer.left_s, 0.0)):
                return
            if timer.left_s <= 0:
                self.started.discard(timer)
                timer.fire()


MAIN_THREAD_TIMERS = ProcessLocal(MainThreadTimers)


class IdleTimer:
    """Calls a bound method `IDLE_S` after the last `restart`. Outside a pool process, it does nothing."""

    def __init__(self, on_idle: Callable[[], None]) -> None:
        self._on_idle = weakref.WeakMethod(on_idle)
        self._used_at = 0.0
        self._loop = BackgroundLoop("idle-connections", self._close_if_idle, IDLE_S)
        self._is_armed = False
        reset_after_fork(self, IdleTimer._disarm)

    def restart(self) -> None:
        """Record that a connection has just been used."""
        self._used_at = time.monotonic()
        if self._is_armed or not SLOT.is_own_process:
            return
        timers = MAIN_THREAD_TIMERS.get()
        if timers.is_enabled and threading.current_thread() is threading.main_thread():
            timers.started.add(self)
        else:
            self._is_armed = True
            self._loop.start()
            self._loop.wake()

    @property
    def left_s(self) -> float:
        """The seconds until the timer is due. The value is negative if it is overdue."""
        return self._used_at + IDLE_S - time.monotonic()

    def fire(self) -> None:
        """Call `on_idle` now, and log any exception that it raises."""
        try:
            if on_idle := self._on_idle():
                on_idle()
        except Exception:
            logger.exception("Closing an idle connection failed.")

    def _disarm(self) -> None:
        self._is_armed = False

    def _close_if_idle(self) -> float:
        # Disarm before reading the time, so that a concurrent use is not missed.
        self._disarm()
        if (left_s := self.left_s) > 0:
            self._is_armed = True
            return left_s
        self._loop.stop()
        if self._is_armed:  # Another thread has found the loop running.
            self._loop.start()
        else:
            self.fire()
        return math.inf
