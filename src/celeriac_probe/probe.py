"""`celeriac probe`, the liveness and readiness check. It reads only heartbeat files and does not import Celery."""

import os
import sys

from celeriac_probe import heartbeats

WORKERS = os.path.join(".celeriac", "workers")
HEALTHY, UNHEALTHY, USAGE = 0, 1, 2

HELP = """\
Usage: celeriac probe [OPTIONS]

  Check that this host's workers are alive. Prints one line, and exits with 0
  if they are, 1 if they are not, and 2 if the arguments are invalid.

  It reads only the heartbeat files in .celeriac/workers/. It does not load the
  plan or the app or contact the broker, so it takes only milliseconds.

Options:
  --worker NAME      Check only this worker, such as web-1 or web-1@host.
  --here             Ignore workers of other hosts or containers that share
                     the project directory.
  --ready            Also fail if a worker cannot consume tasks, for example
                     while it is starting, reconnecting or stopping.
  --stale SECONDS    Report a worker as hung if its last heartbeat is older
                     than this.  [default: 10]
  --folder PATH      The project directory. Defaults to the nearest directory
                     that contains .celeriac/.
  -h, --help         Show this message and exit.
"""


class UsageError(Exception):
    """The command-line arguments are invalid."""


def run(arguments: list[str]) -> int:
    """Run the probe with the arguments that follow "probe", print one line, and return the exit code."""
    try:
        options = _parse_options(arguments)
        stale_s = float(options.get("--stale", heartbeats.STALE_S))
    except (UsageError, ValueError) as error:
        sys.stderr.write(f"celeriac probe: {error}\n  fix: see celeriac probe --help\n")
        return USAGE
    if "--help" in options:
        sys.stdout.write(HELP)
        return HEALTHY
    folder = options.get("--folder") or nearest_project()
    host = os.uname().nodename if "--here" in options else None
    code, line = check_workers(
        folder, options.get("--worker"), stale_s, ready="--ready" in options, host=host
    )
    sys.stdout.write(line + "\n")
    return code


def check_workers(
    folder: str, worker: str | None, stale_s: float, *, ready: bool = False, host: str | None = None
) -> tuple[int, str]:
    """Check a project's workers, and return the exit code with a one-line explanation.

    Args:
        folder: The project directory, which contains `.celeriac/`.
        worker: The only worker to check, or None for all.
        stale_s: The heartbeat age at which a worker counts as hung.
        ready: Whether to fail if a live worker cannot take tasks.
        host: The only host whose workers to check, or None for all.
    """
    workers = os.path.join(folder, WORKERS)
    found = heartbeats.read_all(workers)
    if worker is not None:
        found = [beat for beat in found if worker in (beat.name, beat.name.partition("@")[0])]
    if host is not None:
        found = [beat for beat in found if beat.name.endswith("@" + host)]
    if not found:
        who = (
            f"worker {worker} has no"
            if worker
            else f"no worker of {host} has a"
            if host
            else "no worker has a"
        )
        return UNHEALTHY, f"unhealthy: {who} heartbeat file in {workers}"
    find_problem = heartbeats.readiness_problem if ready else heartbeats.liveness_problem
    problems = [(beat.name, find_problem(beat, stale_s)) for beat in found]
    failures = [f"{name} is {problem}" for name, problem in problems if problem]
    if failures:
        return UNHEALTHY, "unhealthy: " + "; ".join(failures)
    if len(found) == 1:
        return HEALTHY, f"healthy: {found[0].name}, {heartbeats.describe_activity(found[0])}"
    slots, busy = sum(beat.slots for beat in found), sum(beat.busy for beat in found)
    return HEALTHY, f"healthy: {len(found)} workers, {busy} of {slots} slots busy"


def nearest_project() -> str:
    """Return the nearest directory that has `.celeriac/` or a substitute, or else the working directory."""
    here = folder = os.getcwd()
    while not _is_project(folder):
        parent = os.path.dirname(folder)
        if parent == folder:
            return here
        folder = parent
    return folder


def _is_project(folder: str) -> bool:
    if os.path.isdir(os.path.join(folder, ".celeriac")):
        return True
    return any(map(heartbeats.is_own_folder, heartbeats.substitute_folders(os.path.join(folder, WORKERS))))


def _parse_options(arguments: list[str]) -> dict[str, str]:
    options: dict[str, str] = {}
    rest = iter(arguments)
    for argument in rest:
        name, equals, value = argument.partition("=")
        if argument in ("-h", "--help"):
            options["--help"] = ""
        elif argument in ("--ready", "--here"):
            options[argument] = ""
        elif name in ("--worker", "--stale", "--folder"):
            option_value = value if equals else next(rest, None)
            if option_value is None:
                raise UsageError(f"{name} needs a value")
            options[name] = option_value
        else:
            raise UsageError(f'there is no option "{argument}"')
    return options
