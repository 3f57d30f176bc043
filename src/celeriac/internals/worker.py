"""Wrappers for the private APIs of Celery's worker and pools. Only workers import this module."""

import threading
from collections.abc import Callable, Iterable
from inspect import signature
from types import FrameType
from typing import TYPE_CHECKING, Any

from billiard import common
from billiard.einfo import ExceptionInfo
from celery import signals, version_info
from celery.app.events import Events
from celery.events.dispatcher import EventDispatcher
from celery.exceptions import Reject, TimeLimitExceeded
from celery.fixups.django import DjangoFixup
from celery.worker import state
from celery.worker.request import Request as CeleryRequest
from kombu.message import Message

from celeriac.internals.python import cached_property

_IS_BEFORE_5_7 = version_info < (5, 7)


class Request(CeleryRequest):
    """Celery's request, with public access to the state that a subclass needs to handle task outcomes."""

    if TYPE_CHECKING:  # Celery does not annotate the methods that the subclass extends.

        def __init__(self, message: Message, *args: object, **kwargs: object) -> None: ...
        def execute(self, loglevel: int | None = None, logfile: str | None = None) -> object: ...
        def on_accepted(self, pid: int, time_accepted: float) -> None: ...
        def send_event(self, type: str, **fields: object) -> None: ...  # noqa: A002 - Celery's name
        def maybe_expire(self) -> bool | None: ...
        def info(self, safe: bool = False) -> dict[str, Any]: ...
        def acknowledge(self) -> None: ...
        def reject(self, requeue: bool = False) -> None: ...

    @property
    def context(self) -> Any:
        """The task's view of the request, which result backends and signals require."""
        return self._context

    @cached_property
    def _context(self) -> Any:
        return self.adapt_context(super()._context)

    def adapt_context(self, context: Any) -> Any:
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

    def call_on_failure(self, error: BaseException, exc_info: ExceptionInfo) -> None:
        """Call the task's `on_failure` method. This hook runs after a hard time limit, where Celery 5.7 does that."""

    def on_revocation_error(self, error: Exception) -> None:
        """Handle an error while a revocation is being stored, after which Celery would not settle the message."""
        raise error

    def _announce_revoked(self, reason: str, terminated: bool, signum: Any, expired: bool) -> None:
        self.on_revoked(is_expired=expired)
        try:
            super()._announce_revoked(reason, terminated, signum, expired)
        except Exception as error:
            self.on_revocation_error(error)

    def has_stored_success(self) -> bool:
        """Return whether the task stored a success before its process died. Always False on Celery 5.6."""
        was_stored = getattr(self, "_success_was_stored", None)
        return was_stored is not None and bool(was_stored())

    def on_failure(
        self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False
    ) -> None:
        """Handle a failure. A rejection without requeueing is stored as one, which Celery does only from 5.7."""
        error = getattr(exc_info.exception, "exc", exc_info.exception)
        if _IS_BEFORE_5_7 and isinstance(error, Reject) and not error.requeue:
            self.task.backend.mark_as_failure(
                self.id, error, request=self._context, store_result=self.store_errors
            )
            self._announce_failure(error, exc_info, sends_event=send_failed_event)
        super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Handle a time limit without help from `on_failure`, which Celery needs for a hard one before 5.7."""
        super().on_timeout(soft, timeout)
        if soft or not _IS_BEFORE_5_7:
            return
        if not state.should_terminate:
            try:
                raise TimeLimitExceeded(timeout)  # noqa: TRY301 - receivers expect a traceback
            except TimeLimitExceeded as error:
                info = ExceptionInfo()
                self.call_on_failure(error, info)
                self._announce_failure(error, info, sends_event=True)
        if self.task.acks_late and self.may_run_again_after_timeout():
            self.reject(requeue=True)

    def _announce_failure(self, error: Exception, info: ExceptionInfo, *, sends_event: bool) -> None:
        signals.task_failure.send(
            sender=self.task,
            task_id=self.id,
            exception=error,
            args=self.args,
            kwargs=self.kwargs,
            traceback=error.__traceback__,
            einfo=info,
        )
        if sends_event:
            self.send_event("task-failed", exception=repr(error), traceback=info.traceback)

    def may_run_again_after_timeout(self) -> bool:
        """Return whether the task is configured to run again after being killed at its hard time limit."""
        task = self.task
        # Celery 5.6 has one setting for failures and timeouts.
        return not getattr(task, "acks_on_timeout", getattr(task, "acks_on_failure_or_timeout", True))

    def is_retried_when_worker_lost(self) -> bool:
        """Return whether Celery itself retries the task after a worker crash (`retry_on_worker_lost`)."""
        limit = self.task.max_retries
        is_enabled = getattr(self.task, "retry_on_worker_lost", False)  # new in Celery 5.7
        return bool(is_enabled) and (limit is None or self._context.retries < limit)


class ThreadSafeEventDispatcher(EventDispatcher):
    """Keeps the events that other threads add during a flush, which Celery drops before 5.7."""

    def flush(self, errors: bool = True, groups: bool = True) -> None:
        """Send the buffered events."""
        super().flush(errors=errors, groups=False)
        if not groups:
            return
        with self.mutex:
            for group, events in list(self._group_buffer.items()):
                if batch := events[:]:
                    self._publish(batch, self.producer, f"{group}.multi")
                    del events[: len(batch)]


def make_event_dispatcher_thread_safe(app: Any) -> None:
    """Use `ThreadSafeEventDispatcher` if Celery needs it, unless the app has another dispatcher class."""
    if _IS_BEFORE_5_7 and app.events.dispatcher_cls == Events.dispatcher_cls:
        app.events.dispatcher_cls = ThreadSafeEventDispatcher


class FixedPrefetchMixin:
    """Mixin for consumer classes that prevents Celery from changing the prefetch count."""

    def _update_prefetch_count(self, index: int = 0) -> None:
        """Do nothing. Celery calls this when the pool size has changed by `index`."""


def adjust_prefetch_after_pool_resize(consumer: Any, slots: int) -> None:
    """Adjust the prefetch count after the pool size has changed by `slots`, as Celery does when it resizes."""
    consumer._update_prefetch_count(slots)


def is_submitted_to_pool(request: Any) -> bool:
    """Return whether a request that has not started yet has already been submitted to the pool."""
    return getattr(request, "_apply_result", None) is not None


def close_django_connections(app: Any) -> None:
    """Close this thread's database connections as Celery does after a task, if the app uses Django."""
    for fixup in app._fixups:
        if isinstance(fixup, DjangoFixup):
            fixup.worker_fixup.close_database()


def cancel_request(request: Any, pool: Any) -> None:
    """Cancel a running task as Celery's cold shutdown does. Celery 5.5 stores RETRY even if it is redelivered."""
    if "emit_retry" in signature(CeleryRequest.cancel).parameters:
        request.cancel(pool, emit_retry=not request.task.acks_late)
    else:
        request.cancel(pool)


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


def snapshot_request_set(requests: Iterable[Any]) -> tuple[Any, ...]:
    """Copy one of Celery's weak sets of requests, which another thread may be modifying."""
    while True:
        try:
            return tuple(requests)
        except RuntimeError:  # the set changed during the iteration
            continue
