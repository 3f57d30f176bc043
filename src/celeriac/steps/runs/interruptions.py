"""Checkpoints, and the exceptions with which a task stops at one."""

from collections.abc import Callable
from datetime import timedelta
from typing import NamedTuple

from celeriac.flow.exceptions import Suspension


class Checkpoint(NamedTuple):
    """A checkpoint that a task has just reached. `done` is the number of finished items of a loop."""

    task: str
    task_id: str
    step: str
    done: int


#: Called in the task's process after each new checkpoint. If one returns True, the task is suspended there.
CHECKPOINT_LISTENERS: list[Callable[[Checkpoint], bool]] = []


class Interruption(BaseException):
    """Unwinds a task that stops at a checkpoint. `except Exception` does not catch it."""


class Cancellation(Interruption):
    """Unwinds a cancelled task through its `on_cancel` and `finally` blocks."""


class RetriesExhausted(BaseException):
    """Unwinds a function of `retrying` whose last attempt has failed in an earlier run."""


def new_suspension(cause: str, why: str, wait: timedelta = timedelta()) -> Suspension:
    """Return the reason for sending a task back to its queue."""
    suspension = Suspension("TASK-028", f"it continues from its last checkpoint, because {why}", wait=wait)
    suspension.cause = cause
    return suspension
