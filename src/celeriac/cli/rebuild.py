"""The `celeriac rebuild` command."""

from __future__ import annotations

import click

from celeriac.cli.completion import complete_queue_names
from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo, json_option, print_json, progress_reporter
from celeriac.units import format_count


@click.command()
@click.argument("queue", shell_complete=complete_queue_names)
@json_option
@pass_project
def rebuild_command(project: Project, queue: str, *, as_json: bool) -> None:
    """Recreate a RabbitMQ queue with the plan's type and arguments.

    RabbitMQ cannot change these in place. QUEUE is paused, its tasks move to a temporary queue, and it is deleted and
    declared again. Publishers and workers keep running. If the command is interrupted, run it again.
    """
    from celeriac.control import rebuilding

    def report_waiting_for_idle_queue(held: int) -> None:
        echo(f"waiting for workers to finish {format_count(held, 'task')} from this queue", err=True)

    with progress_reporter("moving") as advance:
        moved = rebuilding.rebuild_queue(
            project.plan, project.app(with_tasks=True), queue, report_waiting_for_idle_queue, advance
        )
    if as_json:
        print_json({"queue": queue, "rebuilt": moved is not None, "moved": moved or 0})
    elif moved is None:
        echo(f"{queue} already matches the plan.")
    else:
        echo(f"Recreated {queue} with {format_count(moved, 'task')}.")
