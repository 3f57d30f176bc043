"""`celeriac release`: run the plan's release command once for this version of the project."""

import click

from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo
lazy from celeriac.control.fleet.releasing import run_release_command_once


@click.command()
@pass_project
def release_command(project: Project) -> None:
    """Run the plan's release command, unless it has already succeeded for this version.

    A version consists of the plan, the project's Python and SQL files, and the installed packages. If another host
    is running the command, this waits for it. Rendered Kubernetes pods run this before they start.
    """
    plan = project.plan
    has_run = run_release_command_once(plan)
    echo(f"{plan.deploy.release}: {'succeeded' if has_run else 'has already succeeded for this version'}")
