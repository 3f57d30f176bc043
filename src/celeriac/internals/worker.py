"""Wrappers for the private APIs of Celery's worker and pools. Only workers import this module."""

import threading
from collections.abc import Callable, Iterable
from types import FrameType
from typing import TYPE_CHECKING, Any, override

from billiard import common
from billiard.einfo import ExceptionInfo
from celery import signals
from celery.app.task import Context
from celery.fixups.django import DjangoFixup
from celery.worker import state
from celery.worker.request import Request as CeleryRequest
from kombu.message import Message

from celeriac.internals.python import cached_property


class Request(CeleryRequest):
    """Celery's request, with public access to the state that a subclass needs to handle task outcomes."""

    if TYPE_CHECKING:  # Celery does not annotate the methods that the subclass extends.

        def __init__(self, message: Message, *args: object, **kwargs: object) -> None: ...
        @override
        def execute(self, loglevel: int | None = None, logfile: str | None = None) -> object: ...
        @override
        def on_accepted(self, pid: int, time_accepted: float) -> None: ...
        @override
        def send_event(self, type: str, **fields: object) -> None: ...
        @override
        def maybe_expire(self) -> bool | None: ...
        @override
        def info(self, safe: bool = False) -> dict[str, Any]: ...
        @override
        def on_failure(
            self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False
        ) -> None: ...
        @override
        def on_timeout(self, soft: bool, timeout: float) -> None: ...
        @override
        def acknowledge(self) -> None: ...
        @override
        def reject(self, requeue: bool = False) -> None: ...

    @property
    def context(self) -> Any:
        """The task's view of the request, which result backends and signals require."""
        return self._context

    @cached_property
    @override
    def _context(self) -> Any:
        return self.adapt_context(super()._context)

    def adapt_context(self, context: Context) -> Context:
        """Return the object that becomes `context`. This hook runs once, when that is first needed."""
        return context

    @property
    def was_cancelled_by_worker(self) -> bool:
        """Whether this worker cancelled or revoked the task, in which case the task did not crash its process."""
        return bool(self._already_cancelled or self._already_revoked)

    @property
    def was_revoked(self) -> bool:
        """Whether the task's revocation has been announced."""
        return bool(self._already_revoked)

    def mark_cancelled(self) -> None:
        """Record that this worker is about to stop the task, so that the end of its process is not a failure."""
        self._already_cancelled = True

    def announce_terminated(self) -> None:
        """Store and report the revocation of a running task and acknowledge it, unless that has already happened."""
        if not self._already_revoked:
            self._announce_revoked("terminated", True, None, False)

    def on_revoked(self, *, is_expired: bool) -> None:
        """Handle a revoked or expired task. This hook runs before the message is acknowledged."""

    def on_revocation_error(self, error: Exception) -> None:
        """Handle an error while a revocation is being stored, after which Celery would not settle the message."""
        raise error

    @override
    def _announce_revoked(self, reason: str, terminated: bool, signum: int | None, expired: bool) -> None:
        self.on_revoked(is_expired=expired)
        try:
            super()._announce_revoked(reason, terminated, signum, expired)
        except Exception as error:
            self.on_revocation_error(error)

    def has_stored_success(self) -> bool:
        """Return whether the task stored a success before its process died."""
        return bool(self._success_was_stored())

    def may_run_again_after_timeout(self) -> bool:
        """Return whether the task is configured to run again after being killed at its hard time limit."""
        return not self.task.acks_on_timeout

    def is_retried_when_worker_lost(self) -> bool:
        """Return whether Celery itself retries the task after a worker crash (`retry_on_worker_lost`)."""
        limit = self.task.max_retries
        return bool(self.task.retry_on_worker_lost) and (limit is None or self._context.retries < limit)


class FixedPrefetchMixin:
    """Mixin for consumer classes that prevents Celery from changing the prefetch count."""

    def _update_prefetch_count(self, index: int = 0) -> None:
        """Do nothing. Celery calls this when the pool size has changed by `index`."""


def adjust_prefetch_after_pool_resize(consumer: Any, slots: int) -> None:
    """Adjust the prefetch count after the pool size has changed by `slots`, as Celery does when it resizes."""
    consumer._update_prefetch_count(slots)


def is_submitted_to_pool(request: CeleryRequest) -> bool:
    """Return whether a request that has not started yet has already been submitted to the pool."""
    return getattr(request, "_apply_result", None) is not None


def close_django_connections(app: Any) -> None:
    """Close this thread's database connections as Celery does after a task, if the app uses Django."""
    for fixup in app._fixups:
        if isinstance(fixup, DjangoFixup):
            fixup.worker_fixup.close_database()


def call_while_joining(pool: Any, function: Callable[[], None]) -> None:
    """Make a stopping prefork pool call a function between two results, because billiard's wait has no hook."""
    if pool._pool is None:
        return
    handler = pool._pool._result_handler
    join_exited_workers = handler.join_exited_workers

    def call_and_join(*args: Any, **options: Any) -> Any:
        function()
        return join_exited_workers(*args, **options)

    handler.join_exited_workers = call_and_join


def exit_like_prefork_child_on_signal(signum: int, frame: FrameType | None) -> None:
    """Exit as a prefork child does on a signal, with a SystemExit that Celery's tracer does not catch."""
    common._shutdown_cleanup(signum, frame)


def make_shutdown_signal_lock_reentrant() -> None:
    """Keep a second SIGTERM from deadlocking the handler of the first.

    While the pool starts, and during a task on `solo`, the handler sends `worker_shutting_down`, which takes a
    non-reentrant lock. Two signals arrive within microseconds when a wrapper such as `make` forwards one that its
    process group has also received.
    """
    shutting_down: Any = signals.worker_shutting_down
    shutting_down.lock = threading.RLock()


class _AlwaysEmptySet(set[str]):
    @override
    def add(self, element: str) -> None:
        pass


def stop_remembering_successes() -> None:
    """Keep Celery from listing the ids of successful tasks, in a process that runs one task at a time.

    It needs them only for `worker_deduplicate_successful_tasks`, and when it cancels tasks that are still active.
    """
    worker_state: Any = state
    worker_state.successful_requests = _AlwaysEmptySet()


def snapshot_request_set[R](requests: Iterable[R]) -> tuple[R, ...]:
    """Copy one of Celery's weak sets of requests, which another thread may be modifying."""
    while True:
        try:
            return tuple(requests)
        except RuntimeError:  # the set changed during the iteration
            continue
