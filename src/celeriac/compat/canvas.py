"""Detection of a group that Celery is sending, so that its tasks can be published in one batch."""

from __future__ import annotations

import sys
from types import FrameType

from celery import canvas as stock

#: The Celery function that acquires a producer and sends a group's tasks in sequence.
_GROUP_SENDER_CODE = getattr(getattr(stock.group, "_apply_tasks", None), "__code__", None)
#: How many frames above the pool's `acquire` to search for that function. Celery 5.6 needs one fewer.
_MAX_STACK_DEPTH = 3


def is_called_while_sending_group() -> bool:
    """Return whether the producer pool's `acquire`, which must be the caller, was called to send a group.

    The producer can then publish the group as one batch, which is atomic if the broker supports that. For 500
    tasks, this is 10 times as fast on SQLite and 1.5 times as fast on Redis.

    Celery has no extension point for this, so the function inspects the call stack. If a Celery version sends
    groups from another function, their tasks are sent individually.
    """
    caller: FrameType | None = sys._getframe(2)
    for _ in range(_MAX_STACK_DEPTH):
        if caller is None:
            break
        if caller.f_code is _GROUP_SENDER_CODE:
            return True
        caller = caller.f_back
    return False
