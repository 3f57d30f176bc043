"""Detection of queues that make no progress although they have ready tasks and idle workers."""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from celeriac.control.broker import QueueReport
from celeriac.transports.admin import ConsumerState

#: A younger task may simply not have been fetched yet.
MIN_AGE_S = 10.0
SAMPLE_INTERVAL_S = 2.0


class QueueSample(NamedTuple):
    """The task queues and the live consumers at one moment."""

    queues: Sequence[QueueReport]
    consumers: Sequence[ConsumerState]


class StalledQueue(NamedTuple):
    """A queue from which idle workers are not taking tasks."""

    queue: str
    ready: int
    oldest_age_s: float | None
    idle_workers: list[str]


def find_stalled_queues(first: QueueSample, resample: Callable[[], QueueSample]) -> list[StalledQueue]:
    """Return the stalled queues. This waits and calls `resample` only if `first` shows a candidate."""
    candidates = {
        queue.name: queue
        for queue in first.queues
        if _has_old_ready_tasks(queue) and _idle_consumers(first, queue)
    }
    if not candidates:
        return []
    time.sleep(SAMPLE_INTERVAL_S)
    second = resample()
    stalls = []
    for queue in second.queues:
        before = candidates.get(queue.name)
        if before is None or not _has_old_ready_tasks(queue) or _queue_has_progressed(before, queue):
            continue
        # A consumer compares equal only if its count of processed tasks has not changed either.
        if names := sorted(
            {consumer.name for consumer in _idle_consumers(first, before) & _idle_consumers(second, queue)}
        ):
            stalls.append(StalledQueue(queue.name, queue.ready, queue.oldest_age_s, names))
    return stalls


def _has_old_ready_tasks(queue: QueueReport) -> bool:
    # RabbitMQ's estimate of the age can be 0 for a queue that has ready messages.
    is_old = not queue.oldest_age_s or queue.oldest_age_s > MIN_AGE_S
    return queue.ready > 0 and queue.paused_at is None and is_old


def _idle_consumers(sample: QueueSample, queue: QueueReport) -> set[ConsumerState]:
    return {
        consumer
        for consumer in sample.consumers
        if queue.name in consumer.queues and not consumer.running and not consumer.unacked
    }


def _queue_has_progressed(before: QueueReport, after: QueueReport) -> bool:
    if after.ready < before.ready:
        return True
    if before.oldest_age_s is None or after.oldest_age_s is None:
        return False
    # The oldest task has left if the age has grown by clearly less than the time between the samples.
    return after.oldest_age_s - before.oldest_age_s < SAMPLE_INTERVAL_S / 2 and after.ready != before.ready
