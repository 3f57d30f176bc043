"""`celeriac reschedule`: change the time or the arguments of a scheduled task."""

from __future__ import annotations

from collections.abc import Sequence

import click

from celeriac.cli.calls import add_call_edit_options, call_edit_from_options
from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo, json_option, print_json
from celeriac.cli.schedule import FutureTimeParam


@click.command()
@click.argument("task_id")
@click.option("--eta", type=FutureTimeParam(), help="The new time, such as 2h, 18:00 or 2026-11-20T18:00.")
@add_call_edit_options
@json_option
@pass_project
def reschedule_command(
    project: Project,
    task_id: str,
    *,
    eta: float | None,
    args_json: str | None,
    kwargs_json: str | None,
    values: Sequence[str],
    as_json: bool,
) -> None:
    """Change the time or the arguments of a scheduled task.

    This applies to a task that is waiting for a countdown, an ETA or a retry. Its message is replaced atomically, so it
    keeps its id, its chain and its callbacks. RabbitMQ and SQS do not support this.
    """
    from celeriac.control.rescheduling import reschedule
    from celeriac.units import format_local_time

    change = call_edit_from_options(args_json, kwargs_json, values)
    if eta is None and change is None:
        raise click.UsageError("pass a new time with --eta, or new arguments with --args, --kwargs or --set")
    done = reschedule(project.plan, project.app(with_tasks=True), task_id, due_at=eta, change=change)
    if as_json:
        print_json(done)
    else:
        edited = ", with the new call" if done.is_edited else ""
        echo(f"{done.task} runs at {format_local_time(done.due_at)}{edited}.")
