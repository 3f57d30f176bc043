"""The `celeriac audit` command."""

import time

import click

from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo, format_elapsed_seconds, json_option, print_json, print_table
lazy from celeriac.control.access.audit import read_audit_log


@click.command()
@click.option("--who", metavar="NAME", help="Show only this user's actions.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=50,
    show_default=True,
    help="The maximum number of entries.",
)
@json_option
@pass_project
def audit_command(project: Project, who: str | None, limit: int, as_json: bool) -> None:
    """Show the audit log, newest first.

    It lists replays, cancellations, purges and other changes made from the command line, the console or the Django
    admin.
    """
    lines = read_audit_log(project.plan, limit, who)
    if as_json:
        print_json(lines)
        return
    if not lines:
        echo("The audit log is empty.")
        return
    now = time.time()
    print_table(
        ["when", "user", "via", "action", "target", "outcome"],
        [
            (
                f"{format_elapsed_seconds(now - entry.at)} ago",
                entry.who,
                entry.via,
                entry.verb,
                entry.about,
                entry.outcome,
            )
            for entry in lines
        ],
    )
