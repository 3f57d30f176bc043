"""Exponential backoff between attempts to reach a server."""

from __future__ import annotations


class Backoff:
    """A delay that starts at `first_s` and doubles after each failure, up to `longest_s`."""

    def __init__(self, first_s: float, longest_s: float) -> None:
        self._first_s = min(first_s, longest_s)
        self._longest_s = longest_s
        self._delay_s = self._first_s

    def next_delay_s(self) -> float:
        """Count a failure, and return how long to wait before the next attempt."""
        delay_s, self._delay_s = self._delay_s, min(self._delay_s * 2, self._longest_s)
        return delay_s

    def reset(self) -> None:
        """Return to the first delay, because an attempt has succeeded."""
        self._delay_s = self._first_s
