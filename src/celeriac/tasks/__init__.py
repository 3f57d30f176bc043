"""The task classes, with the send path (`sending`) and the run path (`running`) that apply a task's policy."""

from __future__ import annotations

from celeriac.hooks import Hooks
from celeriac.runtime import DeadLetterSink, Runtime
from celeriac.tasks.backoff import next_delay
from celeriac.tasks.bases import HeavyTask, LightTask, ReportingTask
from celeriac.tasks.coroutines import result_of
from celeriac.tasks.task import Task

__all__ = [
    "DeadLetterSink",
    "HeavyTask",
    "Hooks",
    "LightTask",
    "ReportingTask",
    "Runtime",
    "Task",
    "next_delay",
    "result_of",
]
