"""The result backend of a test without a worker, in which waiting for a result must not hang."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol, cast

from celery.exceptions import TimeoutError as ResultTimeout

from celeriac.backends.sqlite import SQLiteBackend
from celeriac.backends.waiting import ResultChangeSubscription
from celeriac.errors import TestingError
from celeriac.runtime import runtime_of

#: How long a caller waits for another thread of the test to release a task.
_PATIENCE_S = 3.0
_POLL_S = 0.05


class NeverFinishes(TestingError, ResultTimeout):
    """A test is waiting for a result that nothing will produce."""


class Worker(Protocol):
    """What the backend needs of a test's simulation.

    Attributes:
        awaited: For each task id that a coroutine is waiting for, how often it has read the result.
    """

    awaited: dict[str, int]

    @property
    def is_running_elsewhere(self) -> bool:
        """Whether another thread is running tasks."""

    def on_release(self) -> None:
        """Run the queued tasks, if the mode does that by itself."""

    def describe_waits(self) -> str:
        """Return what each unfinished task is waiting for."""


class Backend(SQLiteBackend):
    """The SQLite backend, which fails a wait that cannot end."""

    @contextmanager
    def subscribe_to_results(self, task_ids: Iterable[str]) -> Iterator[ResultChangeSubscription]:
        """Poll for a few seconds, and explain a timeout."""
        try:
            yield _Subscription(self._worker)
        except ResultTimeout as error:
            if not isinstance(error, NeverFinishes):
                error.add_note(self._worker.describe_waits())
            raise

    @contextmanager
    def notify_on_change(self, task_id: str, wake: Callable[[], None]) -> Iterator[None]:
        """Count the reads of a coroutine, which reads the result once a second."""
        awaited = self._worker.awaited
        awaited[task_id] = 0
        try:
            yield
        finally:
            awaited.pop(task_id, None)

    def get_task_meta(self, task_id: str, *args: Any, **options: Any) -> Any:
        """Return a task's state and result, or end a coroutine's hopeless wait for it."""
        worker = self._worker
        if worker is not None and task_id in worker.awaited and not worker.is_running_elsewhere:
            worker.awaited[task_id] += 1
            if worker.awaited[task_id] > _PATIENCE_S + 1:
                raise _never_finishes_error(worker)
        return super().get_task_meta(task_id, *args, **options)

    @property
    def _worker(self) -> Worker:
        return cast("Worker", runtime_of(self.app).simulated_worker)


class _Subscription:
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        # It counts its own sleeps, because freezegun stops the monotonic clock.
        self._idle_s = 0.0

    def has_changes(self) -> bool:
        return True

    def wait_for_change(self, waited_s: float, read_s: float, at_most_s: float) -> None:
        __tracebackhide__ = True
        if self._idle_s > _PATIENCE_S:
            raise _never_finishes_error(self._worker)
        self._worker.on_release()
        pause_s = min(_POLL_S, at_most_s)
        time.sleep(pause_s)
        if not self._worker.is_running_elsewhere:
            self._idle_s += pause_s


def _never_finishes_error(worker: Worker) -> NeverFinishes:
    return NeverFinishes(
        "TEST-023",
        f"the test is waiting for a result that nothing will produce.\n{worker.describe_waits()}",
        fix="first call the harness's run() for ready tasks, advance() for delays and timeouts, or tell() for events",
    )
