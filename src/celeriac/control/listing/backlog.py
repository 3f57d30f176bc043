"""Breaks a queue's waiting tasks down by task, key, tag and argument, to show who fills it."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

import msgspec

from celeriac.app.pending_stores import PendingTasks
from celeriac.control.access.privacy import searchable_arguments
from celeriac.control.broker import unknown_queue_error
from celeriac.message.user_data import Masked, Public
from celeriac.pending import PendingTask, TaskFilter
from celeriac.runtime import System

#: The most tasks that are read. They are those at the front of the queue.
SCAN_MAX = 10_000
_LISTED_MAX = 10
#: A short string or a whole number, with the name that it belongs to if it has one.
_ARGUMENT = re.compile(r"(?<![^\s(\[{])(?:'\w+': )?(?:'[^'\\…*]{1,80}'|-?\d+)(?=[,)\]}]|$)")
_ARGUMENTS_PER_TASK = 8


class Share(msgspec.Struct, frozen=True, kw_only=True):
    """The waiting tasks that have one name, key, tag or argument. `oldest_sent_at` is in epoch seconds.

    `last` is the id and the task name of the last one that was read. `waiting_since` is when the first of them
    became due, or None if all are scheduled.
    """

    name: str
    count: int
    oldest_sent_at: float | None
    last: Public[tuple[str, str]] = ("", "")
    waiting_since: float | None = None


class Backlog(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of one queue that no worker is holding. Each breakdown lists the ten largest shares.

    Attributes:
        total: The number of tasks that were read.
        is_truncated: The queue has more tasks than were read.
        keys: By the key of the tasks' limits.
        arguments: By the argument values that several tasks share and that the plan does not mask.
        gaps: A sentence for each store that could not be read.
    """

    queue: Public[str]
    total: int
    is_truncated: bool
    tasks: Public[tuple[Share, ...]]
    keys: tuple[Share, ...]
    tags: Public[tuple[Share, ...]]
    arguments: Masked[tuple[Share, ...]]
    gaps: Public[tuple[str, ...]]


def read_backlog(system: System, queue: str, *, can_reveal: bool = True) -> Backlog:
    """Read up to `SCAN_MAX` waiting tasks of a queue, without changing them.

    Raises:
        BrokerError: If there is no such queue.
    """
    with PendingTasks(system) as pending:
        if queue not in system.plan.queues:
            counts = pending.count()
            if queue not in counts.queues and not counts.gaps:
                raise unknown_queue_error(queue, sorted({*system.plan.queues, *counts.queues}))
        listing = pending.scan(TaskFilter(), queue, limit=SCAN_MAX)
    tasks, arguments_of = listing.tasks, searchable_arguments(system, can_reveal=can_reveal)
    by_argument = _largest_shares(
        tasks, lambda task: _ARGUMENT.findall(arguments_of(task.task, task.described))[:_ARGUMENTS_PER_TASK]
    )
    return Backlog(
        queue=queue,
        total=len(tasks),
        is_truncated=listing.is_truncated,
        tasks=_largest_shares(tasks, lambda task: [task.task or ""]),
        keys=_largest_shares(tasks, lambda task: [task.described.key or ""] if task.described else ()),
        tags=_largest_shares(tasks, lambda task: task.described.tags if task.described else ()),
        # A value that few tasks share is an id or a coincidence.
        arguments=tuple(share for share in by_argument if share.count >= max(len(tasks) / 20, 3)),
        gaps=tuple(map(str, listing.gaps)),
    )


def _largest_shares(
    tasks: Sequence[PendingTask], names_of: Callable[[PendingTask], Iterable[str]]
) -> tuple[Share, ...]:
    groups: defaultdict[str, list[PendingTask]] = defaultdict(list)
    for task in tasks:
        for name in filter(None, set(names_of(task))):
            groups[name].append(task)
    largest = sorted(groups, key=lambda name: (-len(groups[name]), name))[:_LISTED_MAX]
    return tuple(
        Share(
            name=name,
            count=len(groups[name]),
            oldest_sent_at=min((it.sent_at for it in groups[name] if it.sent_at), default=None),
            waiting_since=min((it.waiting_since for it in groups[name] if it.waiting_since), default=None),
            last=(groups[name][-1].id, groups[name][-1].task or ""),
        )
        for name in largest
    )
