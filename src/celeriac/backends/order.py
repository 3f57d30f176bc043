"""The rules that decide which of two writes for one task is kept.

Attempts in the same lineage (`TaskAttempt.line`) are ordered by generation, retries and deliveries.

1. A stored SUCCESS is never overwritten.
2. A write by an earlier attempt in the same lineage is rejected. Its worker stalled, and the task was redelivered.
   `writing_attempt` exempts a final state whose delivery number is uncertain.
3. Any other write is accepted.

The last write of an attempt therefore wins, and a later attempt replaces RETRY and FAILURE. Writes that cannot be
compared are accepted too: those from outside a task, which leave the stored attempt unchanged, and those from another
lineage, such as the successor in `Task.replace`. An expired result counts as absent.

An attempt becomes known through its first write. A redelivered task writes STARTED when it begins (see
`celeriac.worker.request`), so a stalled worker's writes are rejected from then on.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, NamedTuple

from celery import states
from celery.app.task import Context

from celeriac.message.received import received_headers
from celeriac.message.wire import attempt_counters, has_attempt_counters, resume_from_headers

# Caps counts from message headers, which are untrusted.
MAX_COUNT = 2**31
#: The entry of `delivery_info` that is present while the delivery number may be too low. That is so if it comes from
#: the run ids, some of which may be missing, and has not been compared with the stored attempt.
IS_NUMBER_INFERRED = "is_number_inferred"


class ResultWriteDecision(Enum):
    """Whether an attempt may write a task's result."""

    OPEN = "open"
    OVERTAKEN = "a later run has written"
    SUCCEEDED = "success is on record"


class TaskAttempt(NamedTuple):
    """One execution of a task.

    Attributes:
        line: The lineage: the parent task, the replacement depth, the edition of a unique task, and the
            suspensions of a resumable one, each of which may reset its crash count.
        generation: The number of dead-letter replays.
        retries: The number of retries since the last replay.
        deliveries: The number of worker crashes since the last retry.
    """

    line: str | None
    generation: int | None
    retries: int | None
    deliveries: int | None


#: Marks a write from outside the task.
NO_ATTEMPT = TaskAttempt(None, None, None, None)
#: The first attempt of a task that has no parent.
_FIRST_ATTEMPT = TaskAttempt(":0", 0, 0, 0)


def attempt_of_request(task_id: str, request: Any) -> TaskAttempt:
    """Return the attempt that a request belongs to, or `NO_ATTEMPT` if it is not a request of this task.

    `request` is Celery's `Context` or any object with an `id`. Missing fields are read from its `request_dict`.
    """
    if getattr(request, "id", None) != task_id:
        return NO_ATTEMPT
    headers = received_headers(request)
    if type(request) is Context and not (
        (headers and has_attempt_counters(headers))
        or request.parent_id
        or request.retries
        or request.replaced_task_nesting
        or _dict_or_empty(request.delivery_info).get("deliveries")
    ):
        return _FIRST_ATTEMPT
    request_dict = _dict_or_empty(getattr(request, "request_dict", None))
    generation, revision = attempt_counters(headers)
    parent = getattr(request, "parent_id", request_dict.get("parent_id"))
    # When a task without a parent is retried, Celery makes the task its own parent.
    line = "" if parent in (None, task_id) else parent
    nesting = getattr(request, "replaced_task_nesting", request_dict.get("replaced_task_nesting"))
    edition = _clamp_count(revision)
    line = f"{line}:{_clamp_count(nesting)}{f':{edition}' if edition else ''}"
    resume = resume_from_headers(headers)
    return TaskAttempt(
        line=f"{line}+{resume.suspensions}" if resume and resume.suspensions else line,
        generation=_clamp_count(generation),
        retries=_clamp_count(getattr(request, "retries", request_dict.get("retries"))),
        deliveries=_clamp_count(_dict_or_empty(getattr(request, "delivery_info", None)).get("deliveries")),
    )


def writing_attempt(task_id: str, request: Any, state: str) -> TaskAttempt:
    """Return the attempt by which a request's write is ordered.

    If the delivery number may be too low, a final state counts as the latest delivery's. Its message is about to be
    acknowledged, so rejecting it could leave the task without a result.
    """
    attempt = attempt_of_request(task_id, request)
    if attempt is NO_ATTEMPT or state not in states.READY_STATES:
        return attempt
    is_uncertain = IS_NUMBER_INFERRED in _dict_or_empty(getattr(request, "delivery_info", None))
    return attempt._replace(deliveries=MAX_COUNT) if is_uncertain else attempt


def _dict_or_empty(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _clamp_count(value: object) -> int:
    return min(int(value), MAX_COUNT) if isinstance(value, int) and value > 0 else 0
