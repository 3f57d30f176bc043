"""Backoff between attempts, for example to reach a server, to restart a process or to find a message."""

import time
from collections.abc import Iterator

#: The longest interval between polls of a server that sends no notifications. A task still starts within a second.
IDLE_POLL_MAX_S = 0.5


def idle_poll_interval_s(idle_s: float, shortest_s: float) -> float:
    """Return the interval between polls that have found nothing for `idle_s`. It adds a tenth to the wait at most."""
    return min(max(idle_s / 10, shortest_s), IDLE_POLL_MAX_S)


def doubled_delay_s(previous_s: float, first_s: float, longest_s: float) -> float:
    """Return the delay that follows `previous_s`, which is 0 before the first failure."""
    return min(max(previous_s * 2, first_s), longest_s)


class Backoff:
    """A delay that starts at `first_s` and doubles after each failure, up to `longest_s`."""

    def __init__(self, first_s: float, longest_s: float) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self._delay_s = 0.0

    def next_delay_s(self) -> float:
        """Count a failure, and return how long to wait before the next attempt."""
        self._delay_s = doubled_delay_s(self._delay_s, self._first_s, self._longest_s)
        return self._delay_s

    def attempts(self, count: int) -> Iterator[int]:
        """Yield the numbers of `count` attempts, and sleep before each one but the first."""
        for number in range(count):
            if number:
                time.sleep(self.next_delay_s())
            yield number

    def reset(self) -> None:
        """Return to the first delay, because an attempt has succeeded."""
        self._delay_s = 0.0
