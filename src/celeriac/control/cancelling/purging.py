"""Removes all waiting tasks of a queue, from every store."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from celeriac.app.pending import PendingTasks
from celeriac.control.acting import audited_action
from celeriac.control.broker import QueueReport
from celeriac.control.cancelling.lookups import find_search_failure, get_queue_report
from celeriac.control.cancelling.results import PurgeResult, with_missed_children
from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.pending import TaskFilter
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.steps.journals.administration import noting_missed_children
from celeriac.units import format_count

if TYPE_CHECKING:
    from celery import Celery

_SQS_PURGE_WARNING = (
    "Some tasks of this queue are delayed or in flight. SQS takes 60 seconds to delete them, and can also delete "
    "tasks that are sent in that time, including retries. Tasks that workers already hold still run."
)


def count_purgeable_tasks(plan: Plan, app: Celery, queue: str) -> int:
    """Count the tasks that `purge` would remove. It raises the same errors."""
    return get_purgeable_queue_report(plan, app, queue).waiting


def get_purgeable_queue_report(plan: Plan, app: Celery, queue: str) -> QueueReport:
    """Return the state of a queue that can be purged. It raises the same errors as `purge`."""
    if queue == plan.letters.queue:
        raise BrokerError(
            "BROKER-014",
            f'"{queue}" holds dead letters, which are never purged.',
            fix="discard unwanted dead letters with `celeriac dead discard`",
        )
    report = get_queue_report(plan, app, queue)
    if capabilities_of(plan.broker).purges_slowly and (
        hidden := (report.delayed or 0) + (report.unacked or 0)
    ):
        # SQS does not distinguish a task with a long delay from one that a worker holds, and deletes both.
        return msgspec.structs.replace(
            report, delayed=hidden, unacked=None, unseen=(*report.unseen, _SQS_PURGE_WARNING)
        )
    return report


def purge(
    plan: Plan,
    app: Celery,
    queue: str,
    on_progress: Callable[[int], object] = lambda count: None,
    *,
    spares_new_tasks: bool = False,
) -> PurgeResult:
    """Remove all tasks of a queue that no worker is holding, from every store, and record them as revoked.

    Messages that cannot be revoked are deleted from the broker without a result. SQS needs a minute to delete delayed
    tasks, and can delete new ones in that time. With `spares_new_tasks`, its delayed tasks remain instead.

    Raises:
        BrokerError: If the queue does not exist or holds dead letters, or if the broker is unreachable.
    """
    before = get_purgeable_queue_report(plan, app, queue)
    with (
        audited_action(plan, "purge", f"queue {queue}") as entry,
        PendingTasks(plan, lambda: app) as pending,
        noting_missed_children() as missed,
    ):
        removal = pending.remove(TaskFilter(), queue, on_progress)
        gaps, broker_gap = (
            list(removal.gaps),
            find_search_failure(pending.broker.name, removal.gaps),
        )
        deleted = 0
        if broker_gap is None or broker_gap.is_unsupported:
            deleted = pending.broker.purge_queue(queue, spares_new_tasks=spares_new_tasks)
        if (
            broker_gap is not None
            and broker_gap.is_unsupported
            and not capabilities_of(plan.broker).hands_out
        ):
            gaps.remove(broker_gap)  # `purge_queue` has deleted everything that it can.
        entry.outcome = f"removed {format_count(len(removal.ids) + deleted, 'task')}"
        held = before.unacked
        if held is not None and broker_gap is None:
            # A worker may have received a task during the purge.
            held = max(held, pending.count(["reserved"]).known_task_count(queue, "reserved"))
    unseen = [f"The {gap.store} may still hold tasks of this queue: {gap.message}." for gap in gaps]
    warning = None
    if _SQS_PURGE_WARNING in before.unseen:
        if spares_new_tasks:
            unseen.append(
                f'SQS keeps {format_count(before.delayed or 0, "delayed or in-flight task")} of queue "{queue}". '
                "`celeriac purge` removes those too."
            )
        else:
            warning = (
                "SQS may also have deleted tasks that were sent during the purge. New tasks are safe now."
            )
    purged = PurgeResult(
        queue=queue,
        revoked=len(removal.ids),
        deleted=deleted,
        held=held,
        unseen=tuple(unseen),
        is_complete=all(gap.is_unsupported for gap in gaps),
        warning=warning,
    )
    return with_missed_children(purged, missed)


def purge_queues_at_start(plan: Plan, load: Callable[[], Celery]) -> None:
    """Purge the queues that have `purge_at_start` set, except for the dead-letter queue."""
    names = {name for name, queue in plan.queues.items() if queue.purge_at_start}
    for name in sorted(names - {plan.letters.queue}):
        # Nobody is watching, and the application keeps sending during a deployment.
        purged = purge(plan, load(), name, spares_new_tasks=True)
        emit("control", "queue.purged", queue=name, count=purged.revoked + purged.deleted)
        for problem in purged.unseen:
            emit("app", "app.misconfigured", problem=problem)
