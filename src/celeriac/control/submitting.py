"""Sends a task on a user's behalf."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from celeriac.compat.sending import describe_argument_mismatch
from celeriac.control.acting import audited_action
from celeriac.errors import ConsoleError
from celeriac.plan import Plan

if TYPE_CHECKING:
    from celery import Celery


class TaskCall(NamedTuple):
    """A task with its arguments. A queue of None leaves the choice to the app's routing.

    `options` are further options for `apply_async`.
    """

    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    queue: str | None = None
    options: Mapping[str, Any] = {}


def app_task_names(app: Celery) -> list[str]:
    """Return the names of the application's own tasks."""
    return sorted(name for name in app.tasks if not name.startswith("celery."))


def send_new_task(plan: Plan, app: Celery, call: TaskCall, countdown_s: float | None = None) -> str:
    """Send a new task and return its id.

    Raises:
        ConsoleError: If the task or the queue is unknown, or the task does not accept the arguments.
    """
    with audited_action(plan, "enqueue", call.task) as entry:
        task_id = _validate_and_send_task(plan, app, call, countdown_s)
        entry.outcome = f"sent {task_id}"
        return task_id


def _validate_and_send_task(plan: Plan, app: Celery, call: TaskCall, countdown_s: float | None) -> str:
    if call.queue is not None and plan.queues and call.queue not in plan.queues:
        raise ConsoleError(
            "CONSOLE-043",
            f'The plan has no queue "{call.queue}".',
            known=list(plan.queues),
            fix="choose one of these",
        )
    if call.task not in app_task_names(app):
        raise ConsoleError(
            "CONSOLE-044",
            f'The application has no task "{call.task}".',
            known=app_task_names(app)[:50],
            fix="choose one of these, or import the task's module in the plan",
        )
    task = app.tasks[call.task]
    problem = describe_argument_mismatch(task, call.args, call.kwargs)
    if problem is not None:
        raise ConsoleError(
            "CONSOLE-045",
            f"{call.task} does not accept these arguments: {problem}.",
            fix="correct the arguments",
        )
    options = {**call.options, "queue": call.queue, "countdown": countdown_s}
    given = {name: value for name, value in options.items() if value is not None}
    return str(task.apply_async(call.args, call.kwargs, **given).id)
