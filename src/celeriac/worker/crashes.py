"""What pools and brokers report about a delivery that has left no outcome."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from traceback import walk_tb
from typing import Any

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery.app.task import Context, Task
from celery.exceptions import Reject, TimeLimitExceeded, WorkerLostError
from kombu.message import Message

from celeriac.events import emit
from celeriac.internals.worker import close_django_connections
from celeriac.tasks.outcomes import ProcessDied

#: How a process ended, in the message of a `WorkerLostError`. The rest of the message may quote the task's data.
_EXIT_STATUS = re.compile(r"signal \d+(?: \(\w+\))?|exitcode -?\d+|MemoryError|SystemExit|KeyboardInterrupt")


def unfinished_delivery_count(message: Message) -> int:
    """Return how many deliveries of a message were lost while its task may have been running.

    This number orders the results of a task's runs, and appears in its history. It does not decide whether the task is
    poison, because it includes lost connections.
    """
    count = (message.delivery_info or {}).get("deliveries")
    return count if type(count) is int and count >= 0 else 0


def source_queue_name(message: Message) -> str:
    """Return the queue that a message came from, or its routing key if the broker does not report the queue."""
    info = message.delivery_info or {}
    return str(info.get("queue") or info.get("routing_key") or "")


def unwrap_pool_exception(exc_info: ExceptionInfo) -> BaseException:
    """Return the exception that a pool reported, without the wrapper used to pass it between processes."""
    error = exc_info.exception
    found: object = error.exc if isinstance(error, ExceptionWithTraceback) else error
    assert isinstance(found, BaseException)
    return found


def requeue_cause(error: BaseException | None) -> str:
    """Return the `cause` field of the event that reports a redelivery after this error."""
    if isinstance(error, WorkerLostError):
        status = _EXIT_STATUS.search(str(error))
        return f"crash:{status[0]}" if status else "crash"
    if isinstance(error, TimeLimitExceeded):
        return "time-limit"
    if isinstance(error, Reject):
        return "rejected"
    return "outcome-unstored"


def to_worker_lost_error(error: BaseException, exc_info: ExceptionInfo) -> ExceptionInfo:
    """Convert an error to Celery's `WorkerLostError`, keeping the original traceback."""
    cause = error.reason if isinstance(error, ProcessDied) else repr(error)
    lost = exception_info(WorkerLostError(f"Worker exited prematurely: {cause}."))
    lost.traceback = exc_info.traceback
    return lost


def exception_info(error: Exception) -> ExceptionInfo:
    """Return an error in the form in which a pool reports it."""
    try:
        raise error
    except type(error):
        return ExceptionInfo()


def call_on_failure_method(
    task: Any, context: Context, error: BaseException, exc_info: ExceptionInfo
) -> None:
    """Call a task's own `on_failure` for a failure that its tracer has not seen. An exception is only logged."""
    if getattr(task.on_failure, "__func__", None) is Task.on_failure:
        return  # Reading the arguments may need the payload store.
    try:
        with calling_handlers(task, context):
            task.on_failure(error, context.id, context.args, context.kwargs, exc_info)
    except (Exception, SystemExit) as failure:
        emit("tasks", "task.on_failure_raised", task=task.name, task_id=context.id, error=repr(failure))


@contextmanager
def calling_handlers(task: Any, context: Context) -> Iterator[None]:
    """Give failure handlers outside the tracer the task's request, and close their Django connections afterwards."""
    task.request_stack.push(context)
    try:
        yield
    finally:
        task.request_stack.pop()
        # The next handler would otherwise reuse a connection that the database has dropped in the meantime.
        with suppress(Exception):
            close_django_connections(task.app)


def is_raised_by_on_failure(task: Any, error: BaseException) -> bool:
    """Return whether an error comes from a task's `on_failure` method."""
    code = getattr(task.on_failure, "__code__", None)
    return any(frame.f_code is code for frame, _ in walk_tb(error.__traceback__))
