"""The tasks that are waiting for an event, in `receive` or `wait_for`."""

from collections.abc import Sequence
from contextlib import closing
from itertools import islice

import msgspec

from celeriac.app.pending_stores.blocked import BlockedTaskStore
from celeriac.control.actions.steps import read_checkpoints
from celeriac.message.dependencies import split_event
from celeriac.message.user_data import Public
from celeriac.pending import PendingTask
from celeriac.plan import Plan
from celeriac.runtime import System
from celeriac.steps import Progress

MAX_LISTED = 5000


class Approval(msgspec.Struct, frozen=True, kw_only=True):
    """A task that is waiting for an event. Times are epoch seconds.

    Attributes:
        until: When the wait times out, if it does.
        takes_value: Whether it waits in `receive`, which returns the event's value.
    """

    id: Public[str]
    task: Public[str | None]
    event: Public[str]
    key: str
    since: float | None
    until: float | None
    takes_value: bool


def find_event_waits(system: System) -> list[PendingTask]:
    """Return up to `MAX_LISTED` tasks that are waiting for an event, oldest first."""
    with closing(BlockedTaskStore(system)) as store:
        return sorted(islice(store.scan_event_waits(), MAX_LISTED), key=lambda task: task.sent_at or 0.0)


def read_approvals(plan: Plan, tasks: Sequence[PendingTask]) -> list[Approval]:
    """Describe some of the tasks that `find_event_waits` has returned."""
    checkpoints = read_checkpoints(plan, [task.id for task in tasks])
    return [describe_approval(task, checkpoints.get(task.id)) for task in tasks]


def describe_approval(task: PendingTask, progress: Progress | None) -> Approval:
    """Describe a task that is blocked by an event. The message of a `receive` does not have the times of its wait."""
    event = task.blocked_by or "", task.key
    steps = progress.steps if progress else ()
    waits = (step for step in steps if step.finished_at is None)
    step = next((step for step in waits if step.event and split_event(step.event) == event), None)
    return Approval(
        id=task.id,
        task=task.task,
        event=event[0],
        key=task.key,
        since=step.started_at if step else task.sent_at,
        until=step.wake_at if step else task.due_at,
        takes_value=step is not None,
    )
