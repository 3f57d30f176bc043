"""`celeriac drain` and `celeriac probe`: stop this host's workers gracefully, or check their health."""

import os
from pathlib import Path

import click

from celeriac.cli.context import Project, pass_project
from celeriac.cli.output import echo
from celeriac.errors import AlreadyRunning, CommandError
from celeriac.units import parse_duration
lazy from celeriac.control.fleet.drain import drain_local_workers
lazy from celeriac.control.fleet.processes import is_supervisor_running
lazy from celeriac_probe.probe import check_workers, nearest_project


@click.command()
@click.option("--worker", metavar="NAME", help="Select only this worker, such as web-1 or web-1@host.")
@click.option(
    "--within", metavar="DURATION", help='The maximum time to wait, such as "60s". Unlimited by default.'
)
@click.option(
    "--folder",
    metavar="PATH",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The project directory. Defaults to the plan's directory, or the nearest one that contains .celeriac/.",
)
@pass_project
def drain_command(project: Project, worker: str | None, within: str | None, folder: Path | None) -> int:
    """Stop this host's workers after their running tasks finish.

    The workers stop fetching, and requeue the tasks that they have not started. The command waits for them to exit,
    and its exit code is 1 if the timeout expires first. Kubernetes runs it before stopping a pod. It does not affect
    workers of other hosts or containers. If `celeriac up` is running the workers, stop that command instead.
    """
    timeout = None
    if within is not None:
        try:
            timeout = parse_duration(within)
        except ValueError as error:
            raise CommandError(
                "UP-051", str(error), at="--within", fix='use a duration such as "60s"'
            ) from error
    project_folder = folder or _find_project_folder(project)
    _require_no_supervisor(project_folder)
    still_running = drain_local_workers(
        project_folder, worker, timeout, lambda name: echo(f"{name}: asked to finish")
    )
    for name in still_running:
        echo(f"{name}: still runs", err=True)
    if not still_running:
        echo("drained")
    return 1 if still_running else 0


def _find_project_folder(project: Project) -> Path:
    file = project.plan_file
    return file.parent if file is not None else Path(nearest_project())


def _require_no_supervisor(folder: Path) -> None:
    """Raise `AlreadyRunning` if `celeriac up` is running, because it would restart the drained workers."""
    if is_supervisor_running(folder / ".celeriac"):
        raise AlreadyRunning(
            "UP-052",
            "`celeriac up` is running these workers, and would restart them",
            at=str(folder),
            fix="stop `celeriac up`, which drains them; or scale the pool down in the plan",
        )


@click.command()
@click.option("--worker", metavar="NAME", help="Select only this worker, such as web-1 or web-1@host.")
@click.option(
    "--here",
    is_flag=True,
    help="Ignore workers of other hosts or containers that share the project directory.",
)
@click.option(
    "--ready",
    is_flag=True,
    help="Also fail if a worker cannot consume tasks, for example while it is starting, reconnecting or stopping.",
)
@click.option(
    "--stale",
    metavar="SECONDS",
    type=float,
    default=10.0,
    show_default=True,
    help="Report a worker as hung if its last heartbeat is older than this.",
)
@click.option(
    "--folder",
    metavar="PATH",
    help="The project directory. Defaults to the nearest directory that contains .celeriac/.",
)
def probe_command(worker: str | None, here: bool, ready: bool, stale: float, folder: str | None) -> int:
    """Check that this host's workers are alive.

    Prints one line, and exits with 0 if they are and 1 if they are not. It reads only the heartbeat files in
    .celeriac/workers/. It does not load the plan or the app or contact the broker, so it takes only milliseconds.
    """
    code, line = check_workers(
        folder or nearest_project(), worker, stale, ready=ready, host=os.uname().nodename if here else None
    )
    echo(line)
    return code
