"""Resumable tasks: `step`, `each` and `sleep` store checkpoints, from which a task's next run continues."""

from celeriac.steps.api import aeach, asleep, astep, each, sleep, step, step_key
from celeriac.steps.journal import START
from celeriac.steps.progress import Progress, StepProgress, read_progress
from celeriac.steps.run import CHECKPOINT_LISTENERS, Checkpoint

__all__ = [
    "CHECKPOINT_LISTENERS",
    "START",
    "Checkpoint",
    "Progress",
    "StepProgress",
    "aeach",
    "asleep",
    "astep",
    "each",
    "read_progress",
    "sleep",
    "step",
    "step_key",
]
