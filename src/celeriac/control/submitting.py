"""Sends a task on a user's behalf: a new one, or a finished one again."""

from __future__ import annotations

import ast
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from celeriac.compat.sending import describe_argument_mismatch
from celeriac.control.acting import audited_action
from celeriac.errors import ConsoleError
from celeriac.plan import Plan
from celeriac.records import RunRecord
from celeriac.redaction import HIDDEN

if TYPE_CHECKING:
    from celery import Celery

#: Signs that a recorded value was shortened or masked.
_TRUNCATION_MARKERS = ("...", "…", HIDDEN)


class TaskCall(NamedTuple):
    """A task with its arguments. A queue of None leaves the choice to the app's routing."""

    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    queue: str | None = None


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


def resend_finished_task(plan: Plan, app: Celery, task_id: str, call: TaskCall) -> str:
    """Send a finished task again under a new id, without its workflow. Return the new id."""
    with audited_action(plan, "rerun", f"task {task_id}") as entry:
        new_id = _validate_and_send_task(plan, app, call, None)
        entry.outcome = f"sent {new_id}"
        return new_id


def load_stored_task_call(plan: Plan, run: RunRecord | None, meta: Mapping[str, Any]) -> TaskCall | None:
    """Return a finished task's call if its arguments were stored completely.

    Args:
        plan: The plan.
        run: The task's history.
        meta: The task's entry in the result backend, which has the arguments if `result_extended` is set.
    """
    if meta.get("name") and meta.get("args") is not None and isinstance(meta.get("kwargs"), dict):
        queue = run.run.description.queue if run else meta.get("queue")
        return TaskCall(meta["name"], list(meta["args"]), meta["kwargs"], queue)
    if run is None or plan.records is None or plan.records.arguments == "none":
        return None
    description = run.run.description
    texts = (description.args or "…", description.kwargs or "…")
    if description.task is None or any(marker in text for marker in _TRUNCATION_MARKERS for text in texts):
        return None
    try:
        args, kwargs = map(ast.literal_eval, texts)
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        return None
    if not isinstance(args, list | tuple) or not isinstance(kwargs, dict):
        return None
    return TaskCall(description.task, list(args), kwargs, description.queue)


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
    options = {"queue": call.queue, "countdown": countdown_s}
    given = {name: value for name, value in options.items() if value is not None}
    return str(task.apply_async(call.args, call.kwargs, **given).id)
