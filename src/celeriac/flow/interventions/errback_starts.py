"""Keeps an errback from overlapping or following the replay of its call, on a broker that cannot be searched.

The replayer cannot tell whether such an errback is still queued. So it and the errback's worker compete for one
document. If the errback starts first, the replay is held back until it has ended. Otherwise the replayer withdraws the
errback, and its worker revokes it. Every function raises `CoordinationError` during an outage.
"""

import time
from collections.abc import Callable
from datetime import timedelta

from celeriac.coordination.documents import update_document
from celeriac.flow.context import FlowContext
from celeriac.flow.key_names import digest_if_too_long
from celeriac.plan.brokers import capabilities_of

#: Any other value that is not empty is the time of a withdrawal.
_STARTED = b"started"
#: An errback whose process is killed in every run records no end.
_KEEP_START = timedelta(days=1)
_KEEP_WITHDRAWAL = timedelta(days=400)
_KEEP_EMPTY = timedelta(seconds=1)


def hides_errbacks(context: FlowContext) -> bool:
    """Return whether the plan's broker needs these documents."""
    return not capabilities_of(context.plan.broker).withdraws


def start_errback(context: FlowContext, task_id: str, sent_at: float | None) -> bool:
    """Record that an errback has started. Return False instead if it has been withdrawn."""

    def start(value: bytes | None) -> bytes | None:
        # A later failure can send an errback with the same id.
        if value and value != _STARTED and (sent_at or 0.0) < float(value):
            return None
        return _STARTED

    return _update(context, task_id, start, _KEEP_START)


def end_errback(context: FlowContext, task_id: str) -> None:
    """Undo `start_errback`."""
    _update(context, task_id, lambda value: b"" if value == _STARTED else None, _KEEP_EMPTY)


def has_errback_started(context: FlowContext, task_id: str) -> bool:
    """Return whether an errback has started, and has not ended."""
    return context.overrides.reader.get().read(_key_of(context, task_id)) == _STARTED


def withdraw_errback(context: FlowContext, task_id: str) -> bool:
    """Keep an errback from starting. Return False instead if it has started, and has not ended."""
    now = b"%f" % time.time()
    return _update(context, task_id, lambda value: None if value == _STARTED else now, _KEEP_WITHDRAWAL)


def restore_errback(context: FlowContext, task_id: str) -> None:
    """Undo `withdraw_errback`."""
    _update(context, task_id, lambda value: b"" if value and value != _STARTED else None, _KEEP_EMPTY)


def _update(
    context: FlowContext, task_id: str, change: Callable[[bytes | None], bytes | None], ttl: timedelta
) -> bool:
    return update_document(context.store, _key_of(context, task_id), change, ttl) is not None


def _key_of(context: FlowContext, task_id: str) -> str:
    return context.names.document_key(f"errback:{digest_if_too_long(task_id)}")
