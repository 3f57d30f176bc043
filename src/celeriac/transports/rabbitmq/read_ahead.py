"""The deliveries that wait for a slot, and the prefetch count that suits its tasks.

A quorum queue writes each acknowledgement to its log before it delivers the next message, so a prefetch count of one
costs a disk sync per task. While tasks are short, the count follows the batch size that the other brokers use. It is
twice that size, so that one batch runs while the acknowledgements of the previous one are being written.

RabbitMQ fixes the count when a consumer starts. It therefore only grows, until messages wait too long or none arrive.
The consumer is then cancelled, the waiting messages are requeued, and a new consumer starts with the configured count.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Any, NamedTuple

from celeriac.transports.delivery import BatchSize
from celeriac.transports.pushing import PushedMessages

#: How many short tasks in a row it takes to raise the count. Replacing a consumer costs about as much as a few tasks.
_WARM_UP_TASKS = 16
#: How long a message may wait, and how long a raised count may go unused.
_STALLED_S, _IDLE_S = 0.25, 1.0
_WAITING_WEIGHT = 0.1


class WaitingDelivery(NamedTuple):
    """A py-amqp message that has been read. It is `is_returnable` if its queue's prefetch count can be raised."""

    raw: Any
    received_at: float
    is_returnable: bool

    @property
    def tag(self) -> int:
        tag: int = self.raw.delivery_info["delivery_tag"]
        return tag


class ReadAhead:
    """One channel's waiting deliveries.

    Attributes:
        prefetch_count: The count that the recent tasks call for, or 0 if the configured one is enough.
        requeued_tags: Deliveries that the parent has requeued, and that this process has yet to read.
        description: The latest description for the parent, for as long as `waiting` has only lost its first items.
    """

    def __init__(self) -> None:
        self.waiting: deque[WaitingDelivery] = deque()
        self.requeued_tags: set[int] = set()
        self.is_stopped = False
        self.reset()

    def reset(self) -> None:
        """Go back to the configured prefetch count."""
        self.prefetch_count = self._finished = self._streak = 0
        self.description: PushedMessages | None = None
        self._batch, self._busy_s = BatchSize(), 0.0
        self._batch_started_at = self._finished_at = time.monotonic()

    def add(self, raw: Any, *, is_returnable: bool) -> None:
        """Append a delivery, unless the parent has requeued it."""
        delivery = WaitingDelivery(raw, time.monotonic(), is_returnable)
        if self.requeued_tags and delivery.tag in self.requeued_tags:
            self.requeued_tags.remove(delivery.tag)
        else:
            self.waiting.append(delivery)
            self.description = None

    def clear(self) -> None:
        """Forget all deliveries, because their channel has closed."""
        self.waiting.clear()
        self.requeued_tags.clear()
        self.reset()

    def take_returnable_tags(self) -> list[int]:
        """Remove the deliveries that can be requeued, and return their tags."""
        tags = [delivery.tag for delivery in self.waiting if delivery.is_returnable]
        self.description = None
        self.waiting = deque(delivery for delivery in self.waiting if not delivery.is_returnable)
        return tags

    def record_finished_task(self, started_at: float) -> bool:
        """Count a task that has run to its end, and return whether `prefetch_count` has grown."""
        now = self._finished_at = time.monotonic()
        self._busy_s += now - started_at
        self._finished += 1
        if self._finished < self._batch.size:
            return False
        # The time between tasks counts for little, because a slow disk or network needs a larger count the most.
        self._batch.adapt(max(self._busy_s, (now - self._batch_started_at) * _WAITING_WEIGHT))
        self._finished, self._busy_s, self._batch_started_at = 0, 0.0, now
        if not self.prefetch_count:
            self._streak = self._streak + 1 if self._batch.size > 1 else 0
            if self._streak < _WARM_UP_TASKS:
                self._batch = BatchSize()
                return False
        previous, self.prefetch_count = self.prefetch_count, max(self.prefetch_count, 2 * self._batch.size)
        return self.prefetch_count > previous

    @property
    def is_outdated(self) -> bool:
        """Whether the count is raised, although the tasks have become slower or have stopped arriving."""
        if not self.prefetch_count:
            return False
        if self.waiting:
            return time.monotonic() - self.waiting[0].received_at > _STALLED_S
        return time.monotonic() - self._finished_at > _IDLE_S
