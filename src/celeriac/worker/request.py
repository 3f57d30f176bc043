"""The lifecycle of a task in a worker. A permanently failed task is dead-lettered before it is acked."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import cache
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.exceptions import (
    BackendStoreError,
    Ignore,
    Reject,
    Retry,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.utils.serialization import get_pickled_exception
from celery.worker import state
from kombu.utils.encoding import safe_repr
from kombu.utils.imports import symbol_by_name

from celeriac.compat import worker as compat
from celeriac.errors import ResultsUnavailable
from celeriac.events import emit
from celeriac.flow import get_flow_control
from celeriac.flow.exceptions import Superseded, TaskDeferred
from celeriac.message import TaskMessage
from celeriac.plan import Policy
from celeriac.publish.errors import NotSent
from celeriac.redaction import redacted, sanitize
from celeriac.runtime import CrashCounter, runtime_of
from celeriac.tasks.running import ProcessDied
from celeriac.transports.driver import channel_extensions_or_default
from celeriac.worker.crashes import (
    LOCAL_CRASH_COUNTS,
    requeue_cause,
    to_worker_lost_error,
    unfinished_delivery_count,
    unwrap_pool_exception,
)

if TYPE_CHECKING:
    from celery import Celery


class PermanentFailure(NamedTuple):
    """A permanent failure whose dead letter has not been written yet."""

    reason: str
    exception: BaseException | None
    traceback: str | None
    kind: type[BaseException] | None = None


#: Event fields that contain text produced by the task.
_TEXT_EVENT_FIELDS = ("result", "exception", "traceback")


class Request(compat.Request):
    """Celery request that publishes a dead letter before acknowledging a permanently failed task.

    Retried, ignored, revoked and expired tasks produce no dead letter. `delivery_info["deliveries"]` is the
    number of earlier deliveries that ended without an outcome.
    """

    _pending_dead_letter: PermanentFailure | None = None
    _has_succeeded = True
    #: The error after which the message is being requeued.
    _requeued_after: BaseException | None = None

    def __init__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(message, *args, **kwargs)
        self.delivery_info["deliveries"] = unfinished_delivery_count(message)
        if self.delivery_info["exchange"] and "queue" in message.delivery_info:
            # A retry must return to this queue only, and not to every queue that is bound to the exchange.
            self.delivery_info["queue"] = message.delivery_info["queue"]
        #: The crash counter for a redelivered message, on brokers that do not count crashes themselves.
        self._crash_counter: CrashCounter | None = getattr(message, "deaths", None)

    @property
    def eta(self) -> datetime | None:
        """When the task is due. If the broker has timed the delay, this host's clock cannot prolong it."""
        eta: datetime | None = super().eta
        due_in_s = None if eta is None else self.message.delivery_info.get("due_in_s")
        return eta if due_in_s is None else datetime.now(UTC) + timedelta(seconds=due_in_s)

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Mark the message as started, so that a worker crash from now on counts against it."""
        self._mark_delivery_started()
        super().on_accepted(pid, time_accepted)
        if self.acknowledged and channel_extensions_or_default(self.message.channel).has_thread_safe_acks:
            # Flush the batched early ack. If the worker were killed before sending it, the task would run twice.
            self.message.channel.qos.request_ack_flush()

    def execute(self, loglevel: int | None = None, logfile: str | None = None) -> Any:
        """Run the task in this process, without a pool."""
        self._mark_delivery_started()
        return super().execute(loglevel, logfile)

    def on_failure(
        self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False
    ) -> None:
        """Handle an unsuccessful run. `return_ok` is True if the pool process has already stored the outcome."""
        self._has_succeeded = False
        try:
            self._handle_failure_by_exception_type(
                unwrap_pool_exception(exc_info), exc_info, send_failed_event, return_ok
            )
        except Exception as error:
            self._requeue_after_error(error)

    def _requeue_after_error(self, error: Exception) -> None:
        # Pools only log exceptions from their callbacks, so the message would stay unacknowledged forever.
        if self.acknowledged:
            raise error
        emit("tasks", "task.stray_error", queue=source_queue_name(self.message), error=repr(error))
        super().reject(requeue=True)

    def _handle_failure_by_exception_type(
        self, error: BaseException, exc_info: ExceptionInfo, send_failed_event: bool, return_ok: bool
    ) -> None:
        if isinstance(error, TimeLimitExceeded) and not return_ok:
            # The pool calls on_timeout next. Celery records the failure in both, which runs errbacks twice and
            # counts a chord's part twice; here only on_timeout does.
            self._set_pending_dead_letter("timeout", error, exc_info)
            state.task_ready(self)
            return
        if isinstance(error, ProcessDied | WorkerLostError | MemoryError | SystemExit | KeyboardInterrupt):
            self._on_worker_lost(error, exc_info, send_failed_event)
            return
        if isinstance(error, ResultsUnavailable | BackendStoreError):
            # The task ran but its outcome could not be stored. A redelivery may succeed, and it is not poison.
            self._requeue_or_dead_letter(error, exc_info, reason="failed")
            return
        if isinstance(error, Reject):
            if error.requeue:
                self._requeue_or_dead_letter(error, exc_info)
                return
            if isinstance(error.reason, NotSent):
                # Celery rejects a task whose retry it cannot publish. A redelivery can publish it after the outage.
                self._requeue_or_dead_letter(error, exc_info, reason="rejected")
                return
            self._set_pending_dead_letter("rejected", error, exc_info)
            self._fail_chord(error)
        elif isinstance(error, TaskDeferred):
            self.send_event("task-rejected", requeue=True, blocked=error.args[1])
        elif isinstance(error, Superseded):
            if error.args[0] != self.id:
                self.send_event(
                    "task-revoked", terminated=False, signum=None, expired=False, merged_into=error.args[0]
                )
        elif not isinstance(error, Terminated | Ignore | Retry):
            self._set_pending_dead_letter("failed", error, exc_info)
        super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)
        self._dead_letter_if_acked_early()

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Handle an exceeded time limit of `timeout` seconds. At the hard limit, the pool process is killed."""
        if not soft:
            error = TimeLimitExceeded(timeout)
            self._pending_dead_letter = self._pending_dead_letter or PermanentFailure("timeout", error, None)
            self._has_succeeded = False
            if self.task.acks_late and not self.acknowledged and self.may_run_again_after_timeout():
                # The app is configured to redeliver after a timeout, which is also capped by `letters.after`.
                self._pending_dead_letter = (
                    None if self._count_crash_and_allow_redelivery(error) else self._pending_dead_letter
                )
        try:
            super().on_timeout(soft, timeout)
            if not soft:
                self._dead_letter_if_acked_early()
        except Exception as failure:
            self._requeue_after_error(failure)

    @property
    def argsrepr(self) -> Any:
        """The positional arguments for logs and events, with credentials redacted."""
        text = super().argsrepr
        return text and redacted(text)

    @property
    def kwargsrepr(self) -> Any:
        """The keyword arguments for logs and events, with credentials redacted."""
        text = super().kwargsrepr
        return text and redacted(text)

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's name
        """Send a task event. Credentials are redacted from its text fields, because events are widely visible."""
        eventer = self.eventer
        groups = eventer and eventer.groups
        if groups and "task" not in groups:
            return  # Celery's dispatcher would drop the event anyway.
        for name in _TEXT_EVENT_FIELDS:
            if name in fields and isinstance(fields[name], str):
                fields[name] = sanitize(fields[name])
        if type == "task-rejected" and fields.get("requeue") and "blocked" not in fields:
            fields["cause"] = requeue_cause(self._requeued_after)
        super().send_event(type, **fields)

    def acknowledge(self) -> None:
        """Ack the message, after writing its dead letter if one is pending."""
        if self._pending_dead_letter is not None and not self.acknowledged:
            self._dead_letter_and_ack()
        else:
            self._ack_and_clean_up()

    def on_revoked(self, *, is_expired: bool) -> None:
        """Release the tasks that are waiting for this one."""
        self._has_succeeded = False
        self._release_waiting_tasks("expired" if is_expired else "revoked")

    def maybe_expire(self) -> Any:
        """Revoke an expired task, unless a newer call has taken over its id. Flow control skips the old message."""
        message = TaskMessage(headers=self.message.headers)
        if (
            message.identity is not None
            and message.has_expired
            and get_flow_control(self.app).unique.has_newer_message(message)
        ):
            return False
        return super().maybe_expire()

    def _release_waiting_tasks(self, ending: Literal["failed", "revoked", "expired"]) -> None:
        flow = runtime_of(self.app).gate
        if flow is not None:
            flow.release_waiters_of_unsuccessful_task(
                TaskMessage(headers=self.message.headers), ending, _ids_of_later_canvas_steps(self.context)
            )

    def _ack_and_clean_up(self) -> None:
        LOCAL_CRASH_COUNTS.forget(self.id)
        super().acknowledge()
        if self._has_succeeded and self.task.acks_late:
            flow = runtime_of(self.app).gate
            if flow is not None:
                flow.release_dependents_of_succeeded_task(TaskMessage(headers=self.message.headers))
        if self._crash_counter is not None:
            self._crash_counter.forget(self.id)

    def reject(self, requeue: bool = False) -> None:
        """Requeue the message, or dead-letter it if `requeue` is false."""
        if self.acknowledged:
            return
        if self._pending_dead_letter is None and not requeue:
            self._pending_dead_letter = PermanentFailure("rejected", None, None)
        if self._pending_dead_letter is not None:
            self._dead_letter_and_ack()
        else:
            super().reject(requeue=requeue)

    def _mark_delivery_started(self) -> None:
        if self.task.acks_late and not self.acknowledged:
            if self._crash_counter is not None:
                self._crash_counter.add(self.id)
            else:
                channel_extensions_or_default(self.message.channel).mark_started(self.message.delivery_tag)
        if (self.delivery_info["deliveries"] or self._crash_counter is not None) and not self.ignore_result:
            self._store_started_state_for_redelivery()

    def _store_started_state_for_redelivery(self) -> None:
        """Store STARTED for a redelivery before it runs.

        The previous delivery's process may only be suspended. This fences off any result that it stores after
        resuming.
        """
        try:
            self.task.backend.store_result(
                self.id, {"hostname": self.hostname}, states.STARTED, request=self.context
            )
        except Exception as error:
            # Continue. Storing the final outcome is retried for longer, and also fences the previous delivery.
            emit("tasks", "task.outcome_unstored", task=self.name, task_id=self.id, error=repr(error))

    def _on_worker_lost(self, error: BaseException, exc_info: ExceptionInfo, send_failed_event: bool) -> None:
        if self.was_cancelled_by_worker:
            # This worker killed the process. The unacked message is requeued, uncounted, when the channel closes.
            if self._crash_counter is not None:
                self._crash_counter.remove_latest_start_marker(self.id)
            state.task_ready(self)
            return
        if not isinstance(error, WorkerLostError):
            exc_info = to_worker_lost_error(error, exc_info)
        if self.has_stored_success() or self.is_retried_when_worker_lost():
            super().on_failure(exc_info, send_failed_event=send_failed_event)
            return
        self._requeue_or_dead_letter(
            unwrap_pool_exception(exc_info), exc_info, may_requeue=self.task.reject_on_worker_lost
        )

    def _requeue_or_dead_letter(
        self,
        error: BaseException,
        exc_info: ExceptionInfo,
        *,
        may_requeue: bool = True,
        reason: str = "poison",
    ) -> None:
        """Requeue the message, or dead-letter it with `reason` if it has reached its delivery limit."""
        state.task_ready(self)
        is_stopping = state.should_stop is not None or state.should_terminate is not None
        if is_stopping and self.task.acks_late and not self.acknowledged and may_requeue:
            # The worker is stopping, perhaps by force, which is not the task's fault. The unacked message is
            # requeued, uncounted, when the channel closes.
            if self._crash_counter is not None:
                self._crash_counter.remove_latest_start_marker(self.id)
            self.send_event("task-cancelled", cause="shutdown")
            return
        if (
            may_requeue
            and self.task.acks_late
            and not self.acknowledged
            and self._count_crash_and_allow_redelivery(error)
        ):
            self.reject(requeue=True)
            return
        self._set_pending_dead_letter(reason, error, exc_info)
        self._store_failure_and_notify(error, exc_info)
        self._dead_letter_and_ack()

    def _count_crash_and_allow_redelivery(self, error: BaseException | None = None) -> bool:
        """Count a delivery without an outcome, and return whether the plan allows another."""
        max_deliveries = runtime_of(self.app).plan.letters.after
        crash_count = LOCAL_CRASH_COUNTS.record_crash(self.id, self.delivery_info["deliveries"])
        self.delivery_info["deliveries"] = crash_count
        if crash_count < max_deliveries:
            self._requeued_after = error
            emit(
                "tasks",
                "task.no_outcome",
                task=self.name,
                task_id=self.id,
                delivery=crash_count,
                after=max_deliveries,
                error=safe_repr(error),
            )
            return True
        return False

    def _store_failure_and_notify(self, error: BaseException, exc_info: ExceptionInfo) -> None:
        """Store FAILURE and notify errbacks, the chord, signals and events, as Celery does for a lost worker."""
        context = self.context
        try:
            self.task.backend.mark_as_failure(
                self.id, error, exc_info.traceback, request=context, store_result=self.store_errors
            )
        except Exception as failure:
            # Continue, because the dead letter must still be written. It also records the outcome.
            emit("tasks", "task.outcome_unstored", task=self.name, task_id=self.id, error=repr(failure))
        self.task.request_stack.push(context)
        try:
            signals.task_failure.send(
                sender=self.task,
                task_id=self.id,
                exception=error,
                args=self.args,
                kwargs=self.kwargs,
                traceback=exc_info.traceback,
                einfo=exc_info,
            )
        finally:
            self.task.request_stack.pop()
        self.send_event("task-failed", exception=safe_repr(error), traceback=exc_info.traceback)

    def _fail_chord(self, error: BaseException) -> None:
        """Report the failure only to the chord that is waiting for this task or for the end of its chain."""
        context = self.context
        if not (context.chord or context.chain):
            return
        try:
            self.task.backend.mark_as_failure(
                self.id, error, request=context, store_result=False, call_errbacks=False
            )
        except Exception as failure:
            # Continue, because the dead letter must still be written. It also records the outcome.
            emit("tasks", "task.outcome_unstored", task=self.name, task_id=self.id, error=repr(failure))

    def _set_pending_dead_letter(self, reason: str, error: BaseException, exc_info: ExceptionInfo) -> None:
        exception = get_pickled_exception(error)
        # An unpicklable exception arrives as its nearest picklable base, but `exc_info` may have the real class.
        raised = exc_info.type
        is_subclass = isinstance(raised, type) and issubclass(raised, type(exception))
        self._pending_dead_letter = PermanentFailure(
            reason, exception, exc_info.traceback, raised if is_subclass else None
        )

    def _dead_letter_if_acked_early(self) -> None:
        if self._pending_dead_letter is not None and self.acknowledged:
            self._dead_letter_and_ack()

    def _dead_letter_and_ack(self) -> None:
        """Write the pending dead letter and then ack. Requeue the message if the dead letter cannot be written."""
        failure, self._pending_dead_letter = self._pending_dead_letter, None
        assert failure is not None
        try:
            if self._should_become_dead_letter(failure):
                runtime_of(self.app).sink.publish_dead_letter(
                    self.message,
                    reason=failure.reason,
                    queue=source_queue_name(self.message),
                    exception=failure.exception,
                    kind=failure.kind,
                    traceback=failure.traceback,
                    attempts=(self.request_dict.get("retries") or 0) + 1,
                    deliveries=self.delivery_info["deliveries"],
                    worker=self.hostname,
                )
            self._release_waiting_tasks("failed")
        except Exception as error:
            emit("tasks", "letter.unwritten", task=self.name, task_id=self.id, error=repr(error))
            if not self.acknowledged:
                super().reject(requeue=True)
        else:
            self._ack_and_clean_up()

    def _should_become_dead_letter(self, failure: PermanentFailure) -> bool:
        if failure.reason == "poison":
            return True
        policy: Policy | None = getattr(self.task, "policy", None)
        if policy is not None and policy.dead_letter is not None:
            return policy.dead_letter
        raised = failure.kind or type(failure.exception)
        return failure.reason != "failed" or not issubclass(raised, tuple(self.task.throws))


def _ids_of_later_canvas_steps(context: Any) -> list[str]:
    """Return the ids of the chain steps and chord bodies that can no longer run if a task does not succeed."""
    ids: list[str] = []
    pending = [context.chord, *(context.chain or ())]
    while pending:
        step = pending.pop()
        options = step.get("options") if isinstance(step, dict) else None
        if isinstance(options, dict):
            ids += [options["task_id"]] if isinstance(options.get("task_id"), str) else []
            pending += [options.get("chord"), *(options.get("chain") or ())]
    return ids


def source_queue_name(message: Any) -> str:
    """Return the queue that a message came from, or its routing key if the broker does not report the queue."""
    info = message.delivery_info or {}
    return str(info.get("queue") or info.get("routing_key") or "")


def extend_custom_request_classes(app: Celery) -> None:
    """Replace each task's custom Request class with one that inherits from both it and Celeriac's."""
    for task in app.tasks.values():
        custom_class = symbol_by_name(task.Request)
        if not issubclass(custom_class, Request):
            task.Request = _combined_request_class(custom_class)


@cache
def _combined_request_class(custom_class: type) -> type:
    return type(
        custom_class.__name__,
        (Request, custom_class),
        {"__module__": custom_class.__module__, "__doc__": custom_class.__doc__},
    )
