"""Calls that a task must not wait for, such as releasing a permit or publishing a dead letter during an outage."""

import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from celeriac.errors import CoordinationError
from celeriac.system.backoff import Backoff
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop

_FIRST_RETRY_S, _LONGEST_RETRY_S = 0.1, 2.0


class RetryQueue:
    """Repeats calls in the background, in no fixed order. They share one backoff, so use a queue for each server.

    Args:
        give_up_s: How long each call is repeated.
        capacity: The number of calls beyond which the oldest is dropped. By default, none is.
    """

    def __init__(self, name: str, *, give_up_s: float = math.inf, capacity: int | None = None) -> None:
        self._give_up_s = give_up_s
        self._calls: ProcessLocal[deque[tuple[Callable[[], bool | None], float]]] = ProcessLocal(
            lambda: deque(maxlen=capacity)
        )
        self._backoff = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)
        self._loop = BackgroundLoop(name, self._retry, _LONGEST_RETRY_S)

    def __len__(self) -> int:
        return len(self._calls.get())

    def add(self, call: Callable[[], bool | None]) -> None:
        """Repeat `call` while it returns False or raises `CoordinationError`. Any other exception is logged."""
        self._calls.get().append((call, time.monotonic() + self._give_up_s))
        self._loop.start()
        self._loop.wake()

    def stop(self) -> None:
        """Stop until the next call is added."""
        self._loop.stop()

    def _retry(self) -> float:
        calls = self._calls.get()
        if not calls:
            return math.inf
        call, give_up_at = entry = calls.popleft()
        with suppress(CoordinationError):
            if time.monotonic() >= give_up_at or call() is not False:
                self._backoff.reset()
                return 0.0  # One call for each iteration, so that a backlog delays no fork.
        calls.append(entry)  # One that the server refuses must not hold up the others.
        return self._backoff.next_delay_s()
