"""Resumable tasks: steps, loops and waits store checkpoints, from which a task's next run continues."""

from typing import TYPE_CHECKING

from celeriac.system.exports import lazy_exports

if TYPE_CHECKING:
    from celeriac.errors import CallError, CallTimeout, EventTimeout
    from celeriac.steps.api import astep, on_cancel, step, step_key
    from celeriac.steps.calls import acall, call
    from celeriac.steps.interruptions import CHECKPOINT_LISTENERS, Checkpoint
    from celeriac.steps.iterators import aeach, each
    from celeriac.steps.journal import START
    from celeriac.steps.loops import afor_each, afor_each_page, for_each, for_each_page
    from celeriac.steps.progress import Progress, StepProgress, read_progress
    from celeriac.steps.waits import areceive, asleep, receive, retrying, sleep

__all__ = [
    "CHECKPOINT_LISTENERS",
    "START",
    "CallError",
    "CallTimeout",
    "Checkpoint",
    "EventTimeout",
    "Progress",
    "StepProgress",
    "acall",
    "aeach",
    "afor_each",
    "afor_each_page",
    "areceive",
    "asleep",
    "astep",
    "call",
    "each",
    "for_each",
    "for_each_page",
    "on_cancel",
    "read_progress",
    "receive",
    "retrying",
    "sleep",
    "step",
    "step_key",
]

__getattr__ = lazy_exports(
    __name__,
    ".interruptions",
    ".journal",
    ".progress",
    ".api",
    ".calls",
    ".iterators",
    ".loops",
    ".waits",
    "celeriac.errors",
)
