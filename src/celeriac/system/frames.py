"""Reads the stacks of other threads safely."""

import gc
import inspect
import sys
from types import FrameType


def thread_stacks() -> dict[int, list[FrameType]]:
    """Return the frames of the other threads by id, innermost first. The caller must keep them from forking.

    In Python 3.11, creating a frame object can start a garbage collection. If a finalizer then releases the GIL, the
    frame's thread continues and frees it, and the process crashes or deadlocks (python/cpython#106883).
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        # The caller's own frames would form a cycle with the result, and keep the locals of all threads alive.
        return {
            thread_id: _stack_of(frame)
            for thread_id, frame in sys._current_frames().items()
            if frame.f_code is not thread_stacks.__code__
        }
    finally:
        if was_enabled:
            gc.enable()


def own_stack() -> list[FrameType]:
    """Return the frames that lead to the caller, innermost first. In a signal handler, they include the interrupted."""
    return _stack_of(inspect.currentframe())[2:]


def _stack_of(frame: FrameType | None) -> list[FrameType]:
    stack = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    return stack
