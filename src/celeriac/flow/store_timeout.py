"""Bounds the time that a sender spends on the coordination store, whatever the timeouts of its driver."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TypeVar

from celeriac.errors import CoordinationUnavailable
from celeriac.stores.sqlite import LOCK_WAIT_S
from celeriac.system.deadlines import DeadlineExceeded, call_with_timeout, deadline, size_allowance_s

T = TypeVar("T")

#: After a timeout, sends skip the store for this long.
_SKIP_S = 2.0
#: An operation gets this share of its timeout even at the deadline, so that a failed send can release its claims.
_MIN_SHARE = 0.1
_CONNECTED_S = 1.0


class StoreTimeoutRunner:
    """Runs store operations with a timeout.

    Args:
        timeout_s: The most time that one operation may take, for every 100 messages.
        is_file: Whether the store is a SQLite file. Operations then run in the calling thread, because they can only
            wait for another process's lock.
        has_deadlines: Whether an open connection to the store observes deadlines. Operations then only need another
            thread if they may have to look up the server and connect, which is assumed after an idle second.
    """

    def __init__(self, timeout_s: float, *, is_file: bool = False, has_deadlines: bool = False) -> None:
        self._timeout_s = timeout_s
        self._is_file = is_file
        self._has_deadlines = has_deadlines
        self._skip_until = self._connected_until = 0.0

    @property
    def is_skipping(self) -> bool:
        """Whether a recent timeout makes `run` fail without trying."""
        return time.monotonic() < self._skip_until

    def run(self, operation: Callable[[], T], give_up_at: float = math.inf, messages: int = 1) -> T:
        """Return the result of an operation that must end by the monotonic time `give_up_at`.

        Raises:
            CoordinationUnavailable: After a timeout. The operation may still take effect.
        """
        if self.is_skipping:
            raise _timeout_error(self._timeout_s)
        started_at = time.monotonic()
        timeout_s = min(self._timeout_s * (1 + messages // 100), give_up_at - started_at)
        timeout_s = max(timeout_s, self._timeout_s * _MIN_SHARE) + size_allowance_s()
        try:
            if self._is_file or started_at < self._connected_until:
                with deadline(timeout_s):
                    result = operation()
            else:
                result = call_with_timeout(operation, timeout_s)
        except (DeadlineExceeded, CoordinationUnavailable) as error:
            self._connected_until = 0.0
            if time.monotonic() - started_at >= 0.9 * min(timeout_s, LOCK_WAIT_S):
                self._skip_until = time.monotonic() + _SKIP_S
            if isinstance(error, CoordinationUnavailable):
                raise
            raise _timeout_error(timeout_s) from None
        if self._has_deadlines:
            self._connected_until = started_at + _CONNECTED_S
        return result


def _timeout_error(timeout_s: float) -> CoordinationUnavailable:
    return CoordinationUnavailable(
        "COORD-010",
        f"the coordination store is unavailable: it did not respond within {timeout_s:.2g}s.",
        fix="check the server, or raise [sending].deadline",
    )
