"""Reads the stacks of other threads safely."""

import inspect
import sys
from types import FrameType


def thread_stacks() -> dict[int, list[FrameType]]:
    """Return the frames of the other threads by id, innermost first. The caller must keep them from forking."""
    # The caller's own frames would form a cycle with the result, and keep the locals of all threads alive.
    return {
        thread_id: _stack_of(frame)
        for thread_id, frame in sys._current_frames().items()
        if frame.f_code is not thread_stacks.__code__
    }


def own_stack() -> list[FrameType]:
    """Return the frames that lead to the caller, innermost first. In a signal handler, they include the interrupted."""
    return _stack_of(inspect.currentframe())[2:]


def _stack_of(frame: FrameType | None) -> list[FrameType]:
    stack = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    return stack
