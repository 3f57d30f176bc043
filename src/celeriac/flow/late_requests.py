"""Requests to the coordination store that a task must not wait for, such as releasing a permit during an outage."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable

from celeriac.errors import CoordinationError
from celeriac.system.backoff import Backoff
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop

_FIRST_RETRY_S, _LONGEST_RETRY_S = 0.1, 2.0
_MAX_REQUESTS = 10_000


class LateRequests:
    """Repeats requests to one store in the background, in no fixed order, for up to `give_up_s` each."""

    def __init__(self, name: str, give_up_s: float = math.inf) -> None:
        self._give_up_s = give_up_s
        self._requests: ProcessLocal[deque[tuple[Callable[[], None], float]]] = ProcessLocal(
            lambda: deque(maxlen=_MAX_REQUESTS)
        )
        self._backoff = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)
        self._loop = BackgroundLoop(name, self._send, _LONGEST_RETRY_S)

    def __len__(self) -> int:
        return len(self._requests.get())

    def add(self, request: Callable[[], None]) -> None:
        """Call `request` until it no longer raises `CoordinationError`. Any other exception is logged."""
        self._requests.get().append((request, time.monotonic() + self._give_up_s))
        self._loop.start()
        self._loop.wake()

    def stop(self) -> None:
        """Stop sending until the next request is added."""
        self._loop.stop()

    def _send(self) -> float:
        requests = self._requests.get()
        while requests:
            request, give_up_at = entry = requests.popleft()
            try:
                if time.monotonic() < give_up_at:
                    request()
            except CoordinationError:
                requests.append(entry)  # One that the store refuses must not hold up the others.
                return self._backoff.next_delay_s()
        self._backoff.reset()
        return math.inf
