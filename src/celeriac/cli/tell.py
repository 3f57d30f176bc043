"""`celeriac tell`: report an event that tasks are waiting for."""

from __future__ import annotations

import click

from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo, json_option, print_json


@click.command()
@click.argument("event")
@click.option("--key", default="", help="The key that the tasks are waiting for, such as an order number.")
@json_option
@pass_project
def tell_command(project: Project, event: str, key: str, as_json: bool) -> None:
    """Report EVENT, and release the tasks that are waiting for it.

    Tasks that start waiting for it within the next 24 hours run immediately.
    """
    from celeriac.flow.waiting import tell

    sent = tell(event, key=key, app=project.app())
    if as_json:
        print_json({"sent": sent})
    else:
        echo(f"{sent} {'task' if sent == 1 else 'tasks'} sent.")
