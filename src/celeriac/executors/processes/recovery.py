"""Recovery after a slot dies: its running task gets an outcome, and its other messages are requeued."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from billiard.common import human_status
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.utils.log import get_logger

from celeriac.executors.processes.message_copy import build_request, restore_message
from celeriac.executors.processes.slot import SlotProcessHandle, TerminationRequest
from celeriac.executors.processes.slot_memory import RunningTaskRecord
from celeriac.tasks.outcomes import Continued, Crashed, Interrupted
from celeriac.transports.driver import channel_extensions_or_default
from celeriac.worker.crashes import exception_info
from celeriac.worker.finishing import BareMessage, finish
from celeriac.worker.runs import RUNS

if TYPE_CHECKING:
    from celery import Celery

logger = get_logger("celeriac.pools.processes.recovery")  # The name that logging settings use.
_INTERRUPTED = Interrupted("slot-stopped")


class DeadSlot(NamedTuple):
    """A slot's process that exited abnormally.

    Attributes:
        run: The task that it was running, if any.
        order: The parent's termination request, or None if the parent did not kill it.
        is_dropped: Whether it was killed by a cold shutdown, which is not the task's fault.
        dispatched: The unsettled messages that the parent had passed to it, by their delivery tags in the slot.
    """

    slot: SlotProcessHandle
    pid: int
    exit_code: int
    run: RunningTaskRecord | None
    order: TerminationRequest | None
    is_dropped: bool
    dispatched: Mapping[str, Any]


def recover_dead_slot_messages(app: Celery, consumer: Any, dead: DeadSlot) -> None:
    """Settle all messages of a dead slot. If the broker is unavailable, their channel repeats that later."""
    errors = (*consumer.connection_errors, *consumer.channel_errors)
    message = None if dead.run is None else _running_message(app, dead, dead.run)
    if message is not None and dead.run is not None:
        try:
            _settle_running_message(app, consumer, dead, dead.run, message, errors)
        except Exception as error:
            # It comes from the application's Request or handler.
            logger.exception("cannot record the outcome of %s[%s]", dead.run.name, dead.run.task_id)
            finish(BareMessage(app, message, logger, errors), Crashed(error))
    requeue_messages(app, [other for other in dead.dispatched.values() if other is not message], errors)


def requeue_messages(app: Celery, messages: Iterable[Any], errors: tuple[Any, ...] = ()) -> None:
    """Requeue the messages of a slot that has exited, without counting a crash."""
    for message in messages:
        finish(BareMessage(app, message, logger, errors), _INTERRUPTED)


def _running_message(app: Celery, dead: DeadSlot, run: RunningTaskRecord) -> Any:
    """Return the message whose task needs an outcome, if any."""
    copy, unsettled = restore_message(dead.slot.copy.read()), dead.dispatched.get(run.tag)
    if unsettled is None:
        task = app.tasks.get(copy.headers.get("task") or run.name)
        return copy if task is not None and not task.acks_late else None
    # Only the slot has read the run ids, and the delivery numbers of the task's earlier messages.
    for name in ("deliveries", RUNS):
        if name in copy.delivery_info:
            unsettled.delivery_info[name] = copy.delivery_info[name]
    # The outcome of a task whose lease has expired is up to its next delivery.
    is_taken = channel_extensions_or_default(unsettled.channel).lease_status(unsettled.delivery_tag).is_taken
    return None if is_taken else unsettled


def _settle_running_message(
    app: Celery, consumer: Any, dead: DeadSlot, run: RunningTaskRecord, message: Any, errors: tuple[Any, ...]
) -> None:
    termination = dead.order if dead.order is not None and dead.order.number == run.number else None
    is_bystander = termination is None and (dead.is_dropped or dead.order is not None)
    if termination is not None and not termination.limit_s:
        # The parent's request has announced the outcome, and has finished a revoked task. A cancelled one runs again.
        outcome = Continued() if termination.request.was_revoked else _INTERRUPTED
        finish(BareMessage(app, message, logger, errors), outcome)
    elif is_bystander and not message.acknowledged:
        # The process was killed for an unrelated reason, so requeue the task without counting a crash.
        finish(BareMessage(app, message, logger, errors), _INTERRUPTED)
    else:
        request = build_request(app, consumer, message, errors)
        request.time_start, request.worker_pid = run.began, dead.pid
        request.acknowledged = message.acknowledged
        if termination is None:
            status = human_status(dead.exit_code)
            lost = WorkerLostError(f"Worker exited prematurely: {status} Job: {run.number // 2}.")
            request.on_failure(exception_info(lost))
        else:
            # A prefork pool calls both, in this order.
            request.on_failure(exception_info(TimeLimitExceeded(termination.limit_s)))
            request.on_timeout(False, termination.limit_s)
