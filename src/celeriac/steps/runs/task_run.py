"""The run of the current task, with its time limits and its message."""

from collections.abc import Callable
from contextvars import ContextVar, Token
from copy import deepcopy
from typing import TYPE_CHECKING, Protocol

import msgspec
from kombu.serialization import loads, prepare_accept_content

from celeriac.flow.identity import digest_of_arguments
from celeriac.internals.celery import EncodedBody
from celeriac.message.received import running_message
from celeriac.protocols import Args, BoundTask, Kwargs
from celeriac.steps.journals.ownership import DeliveredCall
from celeriac.steps.runs.state import RunState

if TYPE_CHECKING:
    from celeriac.steps.runs.run import ResumableRun

#: The run of the current task, unless that was called directly. It reaches the coroutines that the task starts.
CURRENT_RUN: ContextVar[TaskRun | None] = ContextVar("celeriac-run", default=None)


class TaskRun(RunState, Protocol):
    """A run with its checkpoints. `tasks.running.RunContext` implements this."""

    steps: ResumableRun | None
    body: EncodedBody | None
    offered: Token[TaskRun | None] | None


class WorkerLimits(msgspec.Struct):
    """What running tasks need to know about their worker.

    Attributes:
        soft_s, hard_s: The time limits of the tasks that have none of their own.
        default_hard_s: Celeriac's default limit. Resumable tasks heed it even where nothing enforces it.
        enforces_soft_limit: Returns whether the executor raises a task's soft time limit itself.
        is_interrupting: Returns whether a shutdown has stopped waiting for the running tasks.
        is_green: Whether the executor is gevent or eventlet.
    """

    soft_s: float | None = None
    hard_s: float | None = None
    default_hard_s: float | None = None
    enforces_soft_limit: Callable[[BoundTask], bool] = lambda _: False
    is_interrupting: Callable[[], bool] = lambda: False
    is_green: bool = False


WORKER = WorkerLimits()


def time_limits_of(run: TaskRun) -> tuple[float | None, float | None]:
    """Return the soft and the hard time limit that a run's message, task or worker specifies, in seconds."""
    sent_hard, sent_soft = run.request.timelimit or (None, None)
    soft_s = sent_soft or run.task.soft_time_limit or WORKER.soft_s
    hard_s = sent_hard or run.task.time_limit or WORKER.hard_s
    return soft_s, hard_s


def delivered_arguments(run: TaskRun) -> tuple[Args, Kwargs]:
    """Decode a run's arguments again, because the task may have changed them in place."""
    if run.body is None:  # Celery's tracer was called without a message.
        return deepcopy((run.request.args, run.request.kwargs))
    payload = loads(*run.body, prepare_accept_content(run.task.app.conf.accept_content))
    if isinstance(payload, dict):  # Protocol 1.
        return payload.get("args", ()), payload.get("kwargs", {})
    return payload[0], payload[1]


def delivery_of(run: TaskRun, arguments: tuple[Args, Kwargs]) -> DeliveredCall:
    """Return the message of a run, with what identifies its call."""
    request, info = run.request, run.request.delivery_info or {}
    message = running_message(run.task.name, request)
    call = [request.replaced_task_nesting or 0, message.revision or 0, *arguments]
    names = (run.task.name, *(run.policy.former_names or ()))
    fingerprints = [digest_of_arguments([name, *call]) for name in names]
    crashes = info.get("deliveries") or 0
    return DeliveredCall(message, fingerprints, crashes, bool(crashes or info.get("redelivered")))
