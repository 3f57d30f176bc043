"""The tasks that are waiting for an event, in `receive` or `wait_for`."""

from __future__ import annotations

import msgspec

from celeriac.message.dependencies import split_event
from celeriac.message.user_data import Public
from celeriac.pending import PendingTask
from celeriac.steps import Progress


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


def describe_approval(task: PendingTask, progress: Progress | None) -> Approval:
    """Describe a task that is blocked by an event. The message of a `receive` does not have the times of its wait."""
    event = task.blocked_by or "", task.key
    waits = (step for step in (progress.steps if progress else ()) if step.finished_at is None)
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
