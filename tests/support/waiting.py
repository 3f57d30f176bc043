"""Waiting for a condition instead of sleeping for a fixed time."""

import time
from collections.abc import Callable
from typing import TypeVar

Value = TypeVar("Value")

_LONGEST_BACK_OFF_S = 0.25


def eventually[Value](condition: Callable[[], Value], *, within: float = 60.0, every: float = 0.02) -> Value:
    """Call `condition` until it returns a true value, and return that value.

    An AssertionError from the condition counts as "not yet". `within` and `every` are in seconds. A slow
    condition, such as a command, is called less often, to leave the CPU to the processes that it is waiting for.

    Raises:
        AssertionError: If the condition is still false when it is called after the deadline.
    """
    deadline = time.monotonic() + within
    while True:
        # Read the clock first, so that a stall of this process cannot use up the last attempt.
        started = time.monotonic()
        try:
            answer = condition()
            last = f"it gave {answer!r}"
            if answer:
                return answer
        except AssertionError as not_yet:
            last = f"it said {not_yet}"
        if started > deadline:
            raise AssertionError(f"not within {within:g}s; {last}")
        time.sleep(max(every, min(time.monotonic() - started, _LONGEST_BACK_OFF_S)))
