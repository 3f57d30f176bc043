"""Recognizes the messages that running tasks send.

A task continues with its retry, or with its chain's next step. If such a message is lost before the task's result is
stored, the task is redelivered and sends it again. It therefore only has to be durable before that result and the
acknowledgement, and a batch of tasks can share one commit. On RabbitMQ, each is still confirmed at once: during a
resource alarm, a shared confirmation would hold back the acknowledgements that end the alarm.

Every other message, including one that a task's own code sends, is durable before the send returns.
"""

from collections.abc import Sequence
from typing import Any

from celeriac.internals.celery import current_task
from celeriac.message import wire
from celeriac.message.attempt import counted_retries
from celeriac.message.received import received_headers
from celeriac.protocols import TaskRequest
from celeriac.system.running_tasks import RUNNING
from celeriac.transports.sending import OutgoingMessage


def is_sent_by_task(outgoing: Sequence[OutgoingMessage]) -> bool:
    """Return whether a send follows from accepted work, which cannot finish and leave the broker without it."""
    all_headers = [message.message["headers"] or {} for message in outgoing]
    if all(headers.get("parent_id") for headers in all_headers):
        return True
    # A task's own threads name no parent. Messages from a spool or an outbox have a key, and can wait there.
    return not any(map(wire.idempotency_key, all_headers)) and RUNNING.has_any


def find_continued_task(outgoing: Sequence[OutgoingMessage]) -> Any:
    """Return the running task if this send is its retry or next step and precedes its acknowledgement, or else None."""
    task = current_task()
    if (
        task is not None
        and task.acks_late
        and len(outgoing) == 1
        and _is_retry_or_next_chain_step(outgoing[0], task.request)
    ):
        return task
    return None


def _is_retry_or_next_chain_step(message: OutgoingMessage, request: TaskRequest) -> bool:
    headers = message.message["headers"] or {}
    task_id = headers.get("id")
    if request.called_directly or request.is_eager or not task_id:
        return False
    # The coordination store records these sends, and is synced independently.
    if not (
        wire.FLOW_CONTROL.isdisjoint(headers) and wire.FLOW_CONTROL.isdisjoint(received_headers(request))
    ):
        return False
    if task_id == request.id:
        return bool(counted_retries(headers) == request.retries + 1)
    next_step = request.chain[-1] if request.chain else None
    return isinstance(next_step, dict) and (next_step.get("options") or {}).get("task_id") == task_id
