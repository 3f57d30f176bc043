"""The form for sending a new task."""

import time

import msgspec

from celeriac.console.context import ConsoleContext
from celeriac.console.page import (
    ActionResult,
    ActionRoute,
    ConsoleSection,
    PageContent,
    PageRequest,
    PageRoute,
)
from celeriac.console.pages.task import task_page_path
from celeriac.control.actions.submitting import TaskCall, app_task_names, send_new_task
from celeriac.message.user_data import Public


class SendForm(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks that can be sent, and the queues that they can be sent to."""

    tasks: Public[tuple[str, ...]]
    queues: Public[tuple[str, ...]]


def show_send_form(context: ConsoleContext, _: PageRequest) -> PageContent:
    """Show the form for sending a task, with the available task names and queues."""
    return PageContent(
        SendForm(tasks=tuple(app_task_names(context.app())), queues=tuple(context.plan.queues))
    )


def send_task(context: ConsoleContext, request: PageRequest) -> ActionResult:
    """Send the task that the submitted form describes, and redirect to its page."""
    call = TaskCall(
        request.form.get("task", "").strip(),
        request.json_parameter("args", list) or [],
        request.json_parameter("kwargs", dict) or {},
        request.form.get("queue") or None,
    )
    due_at = request.future_time_parameter("eta")
    task_id = send_new_task(
        context.plan, context.app(), call, None if due_at is None else due_at - time.time()
    )
    return ActionResult(f"Sent {call.task}.", task_page_path(task_id), {"task_id": task_id})


_FORM = PageRoute(
    "/send",
    "send.html",
    show_send_form,
    "The tasks that can be sent",
    SendForm,
    "/tasks",
    is_live=False,
    permission="enqueue",
)
SECTION = ConsoleSection(
    [_FORM],
    [
        ActionRoute(
            "/send",
            "enqueue",
            send_task,
            "Send a new task",
            {
                "task": "The task name.",
                "args": "Positional arguments, as a JSON list.",
                "kwargs": "Keyword arguments, as a JSON object.",
                "queue": "A queue to use instead of the task's own.",
                "eta": 'When to run it: a duration such as "2h" or a time such as "18:00".',
            },
        )
    ],
)
