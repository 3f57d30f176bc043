"""Says what a test's unfinished tasks are waiting for."""

import time
from datetime import timedelta

from celery import Celery

from celeriac.app.pending_stores import PendingTasks
from celeriac.pending import PendingTask, TaskFilter
from celeriac.units import format_duration

_MAX_SHOWN = 20


def describe_pending_tasks(app: Celery, *, has_uncommitted: bool) -> str:
    """Return a line for each pending task, and one for any calls that the outbox has not published."""
    with PendingTasks.of(app) as pending:
        tasks = pending.scan(
            TaskFilter(), None, limit=_MAX_SHOWN + 1, states=("ready", "scheduled", "blocked")
        ).tasks
        # Only a lookup says which dead letter a task is waiting for.
        shown = [pending.find(task.id).task or task for task in tasks[:_MAX_SHOWN]]
    lines = [f"{task.task}[{task.id}] {_describe(task)}." for task in shown]
    if len(tasks) > _MAX_SHOWN:
        lines.append("More tasks are waiting.")
    if has_uncommitted:
        lines.append("Calls were sent inside outbox(), and their transaction is open or was rolled back.")
    return "\n".join(f"  {line}" for line in lines or ["No task is waiting."])


def _describe(task: PendingTask) -> str:
    if task.state == "ready":
        return f'is ready in the queue "{task.queue}"'
    text = f"is {task.state}"
    if task.reason is not None:
        text += f" by {task.reason}"
    if task.blocked_by:
        text += f' "{task.blocked_by}"'
    if task.key:
        text += f' with the key "{task.key}"'
    if task.letter is not None:
        text += f", behind the dead letter {task.letter}"
    if task.due_at is not None:
        left = timedelta(seconds=max(round(task.due_at - time.time()), 0))
        text += f", and is due in {format_duration(left)}"
    return text
