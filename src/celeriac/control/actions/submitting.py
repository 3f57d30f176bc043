"""Sends a task on a user's behalf."""

from collections.abc import Callable, Mapping, Sequence
from itertools import batched
from typing import Any, NamedTuple

lazy from celery import Celery
lazy from celery.result import AsyncResult

from celeriac.control.acting import audited_action
from celeriac.errors import ConsoleError
from celeriac.internals.sending import describe_argument_mismatch
from celeriac.plan import Plan
from celeriac.publish import send_many
from celeriac.units import format_count

#: The number of calls that `submit_many` sends at a time.
BATCH_SIZE = 500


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
    call = call._replace(options={**call.options, "countdown": countdown_s})
    return str(submit(plan, app, call, lambda: _validate_call(plan, app, call)).id)


def submit(plan: Plan, app: Celery, call: TaskCall, validate: Callable[[], None]) -> AsyncResult:
    """Send a task as the current user, and record that in the audit log.

    Args:
        plan: The plan.
        app: The Celery app. A task that it has not registered is sent by name.
        call: The task, its arguments and its options. Options that are None are left out.
        validate: Raises the interface's error for an invalid call. The attempt is recorded too.
    """
    with audited_action(plan, "enqueue", call.task) as entry:
        validate()
        given = _given_options(call)
        task = app.tasks.get(call.task)
        result: AsyncResult = (
            app.send_task(call.task, call.args, call.kwargs, **given)
            if task is None
            else task.apply_async(call.args, call.kwargs, **given)
        )
        entry.outcome = f"sent {result.id}"
        return result


def submit_many(
    plan: Plan, app: Celery, calls: Sequence[TaskCall], on_sent: Callable[[list[AsyncResult]], None]
) -> None:
    """Send calls to one task in batches, as the current user, and record that in one entry of the audit log.

    Args:
        plan: The plan.
        app: The Celery app. A task that it has not registered is sent by name.
        calls: The calls, in order.
        on_sent: Called with the results of each batch that the broker has accepted.
    """
    name = calls[0].task
    task = app.tasks.get(name) or name
    with audited_action(plan, "enqueue", name) as entry:
        for batch in batched(calls, BATCH_SIZE):
            results = send_many(
                [(task, call.args, call.kwargs, _given_options(call)) for call in batch], app=app
            )
            on_sent(results)
        entry.outcome = f"sent {format_count(len(calls), 'call')}"


def _given_options(call: TaskCall) -> dict[str, Any]:
    options = {**call.options, "queue": call.queue}
    return {name: value for name, value in options.items() if value is not None}


def _validate_call(plan: Plan, app: Celery, call: TaskCall) -> None:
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
