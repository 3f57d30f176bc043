"""What the parts of a `ResumableRun` know about the run of their task."""

import asyncio
import threading
from contextlib import AbstractContextManager
from contextvars import Context
from typing import Protocol

from celeriac.flow import FlowControl
from celeriac.plan import Policy
from celeriac.protocols import BoundTask, TaskRequest
from celeriac.steps.runs.output import WrittenValues

#: On a request: the number of retries that the task had used when it last made progress.
FORGIVEN_FIELD = "celeriac_forgiven_retries"
_creating = threading.Lock()


class RunState(Protocol):
    """The parts of `tasks.running.RunContext` that steps use."""

    output: WrittenValues | None
    has_ended: bool
    started_at: float
    main_task: asyncio.Task[object] | None

    @property
    def task(self) -> BoundTask: ...
    @property
    def request(self) -> TaskRequest: ...
    @property
    def policy(self) -> Policy: ...
    @property
    def flow(self) -> FlowControl | None: ...
    def hold(self, context: AbstractContextManager[object]) -> None: ...
    def is_current_in(self, context: Context) -> bool: ...
    def is_final(self, error: Exception) -> bool: ...
    def ends_without_dead_letter(self, error: Exception) -> bool: ...


def is_main_caller(run: RunState) -> bool:
    """Return whether the caller is the task's own coroutine or thread."""
    if asyncio._get_running_loop() is not None:
        return asyncio.current_task() is run.main_task
    return run.task.request is run.request


def output_of(run: RunState) -> WrittenValues:
    """Return the written values that a run's steps share with its stream. Either can begin first."""
    with _creating:
        run.output = run.output or WrittenValues()
        return run.output


def forgiven_retries(task: BoundTask) -> int:
    """Return how many of the running task's retries do not count, because it has made progress since."""
    # Celery's `autoretry_for` asks after the run has ended.
    forgiven: int = vars(task.request).get(FORGIVEN_FIELD, 0)
    return forgiven
