"""Recovery after a slot dies: its running task gets an outcome, and its prefetched tasks are requeued."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from billiard.common import human_status
from billiard.einfo import ExceptionInfo
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.utils.log import get_logger
from celery.worker.strategy import hybrid_to_proto2, proto1_to_proto2
from kombu.utils.imports import symbol_by_name

from celeriac.plan.brokers import connection_capabilities
from celeriac.pools.processes.slot import SlotProcessHandle, TerminationRequest
from celeriac.pools.processes.slot_memory import RunningTaskRecord
from celeriac.security import message_guard_of
from celeriac.transports.driver import channel_extensions_or_default

if TYPE_CHECKING:
    from celery import Celery

logger = get_logger(__name__)


class DeadSlot(NamedTuple):
    """A slot's process that exited abnormally.

    Attributes:
        run: The task that it was running, if any.
        order: The parent's termination request, or None if the parent did not kill it.
        is_dropped: Whether it was killed by a cold shutdown, which is not the task's fault.
    """

    slot: SlotProcessHandle
    pid: int
    exit_code: int
    run: RunningTaskRecord | None
    consumer: str
    order: TerminationRequest | None
    is_dropped: bool


class NullPool:
    """A stand-in pool for `Request.terminate`, when the task's process has already exited."""

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        """Do nothing."""


def recover_dead_slot_messages(app: Celery, hostname: str, consumer: Any, dead: DeadSlot) -> None:
    """Settle all messages of a dead slot, and then release its lease or connection.

    This raises the broker's error if the broker is unavailable. Calling it again does not settle any message twice.
    """
    with app.connection_for_write() as connection:
        tag = dead.run.tag if dead.run is not None else ""
        message, others, channel = None, [], None
        if dead.consumer and connection_capabilities(connection).inherits:
            channel = connection.default_channel
            message, others = channel.take_over_dead_consumer_messages(dead.consumer, tag)
        if message is None and dead.run is not None:
            message = _read_running_message_copy(app, dead, dead.run)
        errors = (*connection.connection_errors, *connection.channel_errors)
        if message is not None and dead.run is not None:
            try:
                _report_crash_outcome_to_request(app, hostname, consumer, dead, dead.run, message, errors)
            except (
                Exception
            ):  # from an application's Request or handler; closing the channel requeues the message
                logger.exception("cannot record the outcome of %s[%s]", dead.run.name, dead.run.task_id)
        for other in others:
            other.reject_log_error(logger, errors, requeue=True)
        if channel is not None:
            channel.end_dead_consumer_lease(dead.consumer)
    dead.slot.release_broker_resources()


def _read_running_message_copy(app: Celery, dead: DeadSlot, run: RunningTaskRecord) -> Any:
    task = app.tasks.get(run.name)
    is_acked = task is not None and not task.acks_late
    if dead.slot.wire is None and not is_acked:
        return None
    return dead.slot.copy.read(run.tag, dead.slot.wire, is_acked=is_acked)


def _report_crash_outcome_to_request(
    app: Celery,
    hostname: str,
    consumer: Any,
    dead: DeadSlot,
    run: RunningTaskRecord,
    message: Any,
    errors: tuple[Any, ...],
) -> None:
    """Report the end of the run to the task's `Request`, as a prefork pool would."""
    task = app.tasks[run.name]
    termination = dead.order if dead.order is not None and dead.order.number == run.number else None
    is_bystander = termination is None and (dead.is_dropped or dead.order is not None)
    if is_bystander:
        # The process was killed for an unrelated reason, so requeue the task without counting a crash.
        if not message.acknowledged:
            message.reject_log_error(logger, errors, requeue=True)
        return
    request = _rebuild_request_from_message(app, hostname, consumer, task, message, errors)
    request.time_start, request.worker_pid = run.began, dead.pid
    request.acknowledged = message.acknowledged
    if (termination is None or termination.why == "limit") and not message.acknowledged:
        channel_extensions_or_default(message.channel).mark_started(message.delivery_tag)
    if termination is None:
        status = human_status(dead.exit_code)
        lost = WorkerLostError(f"Worker exited prematurely: {status} Job: {run.number // 2}.")
        request.on_failure(_build_exception_info(lost))
    elif termination.why == "limit":
        # A prefork pool calls both, in this order.
        request.on_failure(_build_exception_info(TimeLimitExceeded(termination.value)))
        request.on_timeout(False, termination.value)
    elif termination.why == "revoked":
        request.terminate(NullPool(), int(termination.value))
    else:
        request.cancel(NullPool())
        if not message.acknowledged:
            message.reject_log_error(logger, errors, requeue=True)


def _build_exception_info(error: Exception) -> ExceptionInfo:
    try:
        raise error
    except type(error):
        return ExceptionInfo()


def _rebuild_request_from_message(
    app: Celery, hostname: str, consumer: Any, task: Any, message: Any, errors: tuple[Any, ...]
) -> Any:
    guard = message_guard_of(app)
    if guard is not None:
        guard.unprotect_in_place(message)
    if "args" in message.headers or "task" in message.headers:
        parts = (message.body, message.headers, False, app.uses_utc_timezone())
        if isinstance(message.payload, dict):
            parts = hybrid_to_proto2(message, message.payload)
    else:
        parts = proto1_to_proto2(message, message.payload)
    body, headers, decoded, utc = parts
    return symbol_by_name(task.Request)(
        message,
        on_ack=message.ack_log_error,
        on_reject=message.reject_log_error,
        app=app,
        hostname=hostname,
        eventer=getattr(consumer, "event_dispatcher", None),
        task=task,
        connection_errors=errors,
        body=body,
        headers=headers,
        decoded=decoded,
        utc=utc,
    )
