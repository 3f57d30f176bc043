"""`celeriac erase`: delete the data of some tasks, or of one key."""

import sys
from collections.abc import Sequence

import click

from celeriac.cli.context import Project, pass_observing_project
from celeriac.cli.output import echo, json_option, print_json, yes_option
from celeriac.units import format_count
lazy from celeriac.control.erasing import erase


@click.command()
@click.argument("task_ids", nargs=-1, metavar="[TASK_ID]…")
@click.option("--key", help="Erase the tasks and events that have this key, such as a customer's id.")
@click.option("--dry-run", is_flag=True, help="Print the tasks that would be erased, and change nothing.")
@yes_option
@json_option
@pass_observing_project
def erase_command(
    project: Project, *, task_ids: Sequence[str], key: str | None, dry_run: bool, yes: bool, as_json: bool
) -> int:
    """Delete the data of tasks permanently, by their complete ids or by key.

    This deletes their dead letters, history, logs, results, checkpoints, streams and large values, and the events
    with the key. Waiting tasks are cancelled. The exit code is 1 if an id is unknown, or if some data may remain,
    such as that of a running task.
    """
    if bool(task_ids) == (key is not None):
        raise click.UsageError("give either task ids or --key")
    app = project.app(with_tasks=True)
    if key is not None and not dry_run and not yes:
        if not sys.stdin.isatty():
            raise click.UsageError("there is no terminal for a confirmation: add --yes, or try --dry-run")
        found = erase(project.plan, app, key=key, dry_run=True)
        if not click.confirm(
            f"Erase {format_count(len(found.erased), 'task')} and the key's events?", err=True
        ):
            return 0
    result = erase(project.plan, app, task_ids, key=key, dry_run=dry_run)
    if as_json:
        print_json(result)
    else:
        if dry_run:
            for task_id in result.erased:
                echo(task_id)
        waiting = f", including {len(result.cancelled):,} waiting" if result.cancelled else ""
        echo(f"{'Would erase' if dry_run else 'Erased'} {format_count(len(result.erased), 'task')}{waiting}.")
        for task_id in result.unknown:
            echo(f"No store has a task {task_id}.", err=True)
        for sentence in result.unreached:
            echo(sentence, err=True)
    return 1 if result.unreached or result.unknown else 0
