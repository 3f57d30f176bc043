"""Failed tasks whose messages stay unacknowledged until their dead letters can be published."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop

_RETRY_EVERY_S = 1.0


class UnfinishedFailures:
    """Repeats the end of each failed task in the background. Requeuing its message would run the task again."""

    def __init__(self) -> None:
        self._attempts: ProcessLocal[deque[Callable[[], bool]]] = ProcessLocal(deque)
        self._loop = BackgroundLoop("dead-letters", self._retry, _RETRY_EVERY_S, first_delay_s=_RETRY_EVERY_S)

    def complete(self, attempt: Callable[[], bool]) -> None:
        """Call `attempt` now, and then in the background until it returns True."""
        if not attempt():
            self._attempts.get().append(attempt)
            self._loop.start()

    def _retry(self) -> float | None:
        attempts = self._attempts.get()
        if not attempts:
            self._loop.stop()
            if attempts:  # Another thread has added one, and found the loop running.
                self._loop.start()
            return None
        attempt = attempts.popleft()
        if attempt():
            return 0.0
        attempts.append(attempt)
        return None


UNFINISHED_FAILURES = UnfinishedFailures()
