"""What the workers of each queue owe: tasks that are due and have not started, and the calls in their way."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from celeriac.control.broker import QueueReport
from celeriac.observe.vitals import LongRun, Vitals
from celeriac.pending import PendingTask
from celeriac.transports.admin import ConsumerState


class Blocker(NamedTuple):
    """The oldest call of workers whose slots are all held by long calls. `held_s` is the age of the newest one."""

    worker: str
    run: LongRun
    held_s: float


def longest_wait_s(queue: QueueReport, sample: Sequence[PendingTask], now: float) -> float | None:
    """Return how long the oldest runnable task has been due, or None if that is unknown.

    A broker has no age for a task that is due until a fetch has made it ready. A sample of the waiting tasks has.
    """
    ready = [task for task in sample if task.queue == queue.name and task.state == "ready"]
    if not any(task.ready_at != task.sent_at for task in ready):
        return queue.oldest_age_s
    return max(now - task.ready_at for task in ready if task.ready_at)


def longest_block_s(queue: str, reason: str, sample: Sequence[PendingTask], now: float) -> float:
    """Return how long tasks have been blocked, without their countdowns. It is infinite if the sample cannot tell."""
    blocked = [task for task in sample if (task.queue, task.reason) == (queue, reason)]
    if not any(task.ready_at for task in blocked):
        return math.inf
    return max(now - (task.waiting_since or now) for task in blocked)


def find_blocker(
    queue: str, consumers: Sequence[ConsumerState], vitals: Mapping[str, Vitals]
) -> Blocker | None:
    """Return the oldest call on a queue's workers, unless one of them is idle or has just started a call."""
    runs: list[tuple[str, LongRun]] = []
    for worker in {each.name for each in consumers if queue in each.queues}:
        report = vitals.get(worker)
        running = sum(each.running for each in consumers if each.name == worker)
        if report is None or sum(run.calls for run in report.running) < max(running, report.slots, 1):
            return None
        runs += [(worker, run) for run in report.running]
    if not runs:
        return None
    newest_s = min(run.younger[-1][1] if run.younger else run.running_s for _, run in runs)
    return Blocker(*max(runs, key=lambda each: each[1].running_s), newest_s)
