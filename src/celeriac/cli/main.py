"""The root command: finds a command by its name, and prints every expected error once.

Exit codes: 0 done, 1 it failed, 2 the plan or the command line is wrong, 3 already running,
78 the process cannot start on this machine as it is, 130 interrupted.
"""

from __future__ import annotations

import importlib
import os
import sys
import traceback
from collections.abc import Sequence
from io import StringIO
from typing import Any, NoReturn

import click

from celeriac import __version__
from celeriac.cli.context import project_options
from celeriac.cli.output import echo
from celeriac.control.acting import Actor, acting, system_user
from celeriac.errors import (
    CANNOT_START,
    LASTING,
    AlreadyRunning,
    CeleriacError,
    CommandError,
    PlanError,
    ScaffoldError,
)

#: command → its line in `celeriac --help`; its function NAME_command is in the module of that name, or of `_MODULES`
COMMANDS: dict[str, str] = {
    "new": "Create a project in the folder NAME: tasks, plan, tests, Dockerfile, CI, ready to run.",
    "up": "Run the plan: its workers, recorder and beat.",
    "status": "Show what runs, who reads which queue and what waits.",
    "queues": "Show every queue: waiting tasks, their age, its workers and its dead letters.",
    "send": "Send TASK with ARGS, each read as JSON, or else as text.",
    "cancel": "Cancel tasks, wherever they are.",
    "reschedule": "Change when a delayed task runs, or what it is called with.",
    "tell": "Send the tasks that wait for EVENT.",
    "pause": "Have no worker read these queues, or run these tasks, until they are resumed.",
    "resume": "Have workers go on with what is paused.",
    "purge": "Delete all tasks that wait in QUEUE, delayed ones included.",
    "rebuild": "Make QUEUE anew on RabbitMQ, which has it otherwise than the plan says.",
    "move": "Move all tasks that wait to another broker.",
    "spool": "Show the tasks that this host keeps until the broker is back, or send them.",
    "outbox": "Show the tasks that were committed with a transaction and wait to be sent, or send them.",
    "doctor": "Show what is wrong with the system, and how to fix it.",
    "why": "Show what happened to the task TASK_ID, and how that is known.",
    "runs": "List task runs, the latest first.",
    "limits": "Show what runs and waits under each limit of the plan, or change the limit NAME.",
    "breakers": "Show the circuit breakers of the plan, or close one.",
    "dead": "List, show, edit and replay dead letters.",
    "audit": "Show who did what, the latest first: replays, cancellations, purges and other changes.",
    "schedule": "List, run, pause and resume schedules.",
    "plan": "Show the processes that the plan comes to, each with its command line.",
    "render": "Write the plan as files for Compose, Kubernetes, systemd and other tools.",
    "keys": "Create keys that encrypt payloads and sign messages.",
    "check": "Check the plan: queues, pools, tasks, schedules, limits.",
    "worker": "Run one worker of POOL.",
    "drain": "Stop the workers of this host once their running tasks have ended.",
    "recorder": "Run the recorder, which stores dead letters and task runs.",
    "beat": "Run the beat, which sends scheduled tasks.",
    "console": "Serve the console: what is late, what broke, why, and buttons to fix it.",
    "metrics": "Serve the metrics and the health of this host.",
    "flower": "Run Flower as the plan says, one of several by NAME.",
    "probe": "Check whether the workers of this host are alive.",
    "adopt": "Write a plan for the Celery project in PATH, and list what to improve.",
    "tutorial": "See Celeriac at work in ten minutes.",
    "completion": "Print the completion script for SHELL.",
}
#: module → the commands that it also has
_MODULES = {
    "status": ("queues", "limits", "breakers", "spool", "outbox"),
    "cancel": ("purge",),
    "pause": ("resume",),
    "runs": ("why",),
    "plan": ("render", "check"),
    "host": ("drain", "probe"),
    "services": ("recorder", "beat", "flower"),
    "project": ("new", "adopt", "tutorial"),
}
_MODULE_OF = {name: module for module, names in _MODULES.items() for name in names}

FAILED, USAGE, ALREADY_RUNNING, INTERRUPTED = 1, 2, 3, 130


class LazyGroup(click.Group):
    """A group that imports a command's module only when that command is called."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module = importlib.import_module(f"celeriac.cli.{_MODULE_OF.get(cmd_name, cmd_name)}")
        command = getattr(module, f"{cmd_name}_command")
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(COMMANDS.items()))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            from celeriac.cli.output import nearest

            close = nearest(args[0], COMMANDS)
            if close:
                raise click.UsageError(f"No such command '{args[0]}'. Did you mean {close}?", ctx) from error
            raise


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="celeriac")
@project_options(environment=True)
def cli() -> None:
    """The production platform for Celery: one plan, no server on a laptop, and no task lost."""


def run(arguments: Sequence[str] | None = None) -> int:
    """Run one command line and return its exit code; expected errors are worded on standard error."""
    try:
        with acting(Actor(system_user(), "cli")):
            outcome: Any = cli.main(
                args=None if arguments is None else list(arguments),
                prog_name="celeriac",
                standalone_mode=False,
            )
    except click.ClickException as error:
        told = StringIO()
        error.show(told)
        echo(told.getvalue(), err=True, nl=False)
        return error.exit_code
    except click.Abort:
        echo("interrupted", err=True)
        return INTERRUPTED
    except CeleriacError as error:
        echo(str(error), err=True, fg="red" if sys.stderr.isatty() else None)
        return exit_code(error)
    except BrokenPipeError:
        # The reader of our output (head, less) has gone; whatever is still buffered has nowhere to go.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except Exception as error:  # Python would print it as it is, with whatever URL it names
        if isinstance(error, OSError) and error.filename is not None:
            echo(str(_unusable(error)), err=True, fg="red" if sys.stderr.isatty() else None)
        else:
            echo(traceback.format_exc(), err=True, nl=False)
        return FAILED
    return outcome if isinstance(outcome, int) else 0


def _unusable(error: OSError) -> CommandError:
    """Return the error for a file or folder that this user cannot use, wherever that was noticed."""
    fix = (
        "run this as the user whom it belongs to, or give this user the rights"
        if isinstance(error, PermissionError)
        else "see that it can be read and written, or name another"
    )
    return CommandError("UP-072", f"a file cannot be used: {error.strerror}", at=str(error.filename), fix=fix)


def exit_code(error: CeleriacError) -> int:
    """Return with which code an expected error ends the command."""
    if isinstance(error, AlreadyRunning):
        return ALREADY_RUNNING
    if error.code in LASTING:
        return CANNOT_START
    return USAGE if isinstance(error, PlanError | CommandError | ScaffoldError) else FAILED


def main() -> NoReturn:
    """Run `celeriac` as a program."""
    if os.environ.get("CELERIAC_LIFELINE"):
        from celeriac.supervise.lifeline import follow

        follow()
    sys.exit(run())
