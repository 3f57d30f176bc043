"""Closes the connections of a pool process that has no work."""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Callable

from celeriac.system.forks import reset_after_fork
from celeriac.system.loops import BackgroundLoop
from celeriac.system.pool_process import SLOT

#: How long a connection may stay unused.
IDLE_S = 30.0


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
        if not self._is_armed and SLOT.is_own_process:
            self._is_armed = True
            self._loop.start()
            self._loop.wake()

    def _disarm(self) -> None:
        self._is_armed = False

    def _close_if_idle(self) -> float:
        # Disarm before reading the time, so that a concurrent use is not missed.
        self._disarm()
        if (left_s := self._used_at + IDLE_S - time.monotonic()) > 0:
            self._is_armed = True
            return left_s
        self._loop.stop()
        if self._is_armed:  # Another thread has found the loop running.
            self._loop.start()
        elif on_idle := self._on_idle():
            on_idle()
        return math.inf
