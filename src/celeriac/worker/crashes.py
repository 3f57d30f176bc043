"""Counting of the worker crashes that a message has caused."""

from __future__ import annotations

import re
from collections import OrderedDict
from threading import Lock
from typing import Any

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery.exceptions import Reject, TimeLimitExceeded, WorkerLostError
from kombu.message import Message

from celeriac.publish.errors import NotSent
from celeriac.tasks.outcomes import ProcessDied
from celeriac.transports.driver import CrashCounter

#: The maximum number of tracked tasks. The oldest are evicted first.
_MAX_TRACKED_TASKS = 10_000
#: How a process ended, in the message of a `WorkerLostError`. The rest of the message may quote the task's data.
_EXIT_STATUS = re.compile(r"signal \d+(?: \(\w+\))?|exitcode -?\d+|MemoryError|SystemExit|KeyboardInterrupt")


def unfinished_delivery_count(message: Any) -> int:
    """Return how many deliveries of a message ended without an outcome, or 0 if the broker does not count them.

    The embedded broker reports this in `delivery_info["deliveries"]`, and RabbitMQ quorum queues in
    `x-delivery-count`.
    """
    count = (message.delivery_info or {}).get("deliveries")
    if type(count) is not int or count < 0:
        count = (message.headers or {}).get("x-delivery-count")
    return count if type(count) is int and count >= 0 else 0


def crash_counter_of(message: Message) -> CrashCounter | None:
    """Return the counter that a `Receiver` has attached to a redelivery, on a broker that counts no crashes."""
    return getattr(message, "deaths", None)


class LocalCrashCounter:
    """Crash counts kept in this worker's memory, for brokers that do not count deliveries.

    Each worker counts separately, so a task runs at most `letters.after` times on each worker.
    """

    def __init__(self) -> None:
        self._counts: OrderedDict[str, tuple[int, int]] = OrderedDict()
        self._lock = Lock()

    def record_crash(self, task_id: str, reported: int, suspensions: int = 0) -> int:
        """Record a crash and return the task's total. `reported` is the broker's count of earlier crashes.

        The crashes before a resumable task's latest suspension count only as far as its message reports them.
        """
        with self._lock:
            count, counted_at = self._counts.pop(task_id, (0, 0))
            count = max(count if counted_at == suspensions else 0, reported) + 1
            self._counts[task_id] = count, suspensions
            if len(self._counts) > _MAX_TRACKED_TASKS:
                self._counts.popitem(last=False)
            return count

    def forget(self, task_id: str) -> None:
        """Drop the count of a finished task."""
        if self._counts:
            with self._lock:
                self._counts.pop(task_id, None)


LOCAL_CRASH_COUNTS = LocalCrashCounter()


def unwrap_pool_exception(exc_info: ExceptionInfo) -> BaseException:
    """Return the exception that a pool reported, without the wrapper used to pass it between processes."""
    error = exc_info.exception
    found: Any = error.exc if isinstance(error, ExceptionWithTraceback) else error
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
        return "retry-unsent" if isinstance(error.reason, NotSent) else "rejected"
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
