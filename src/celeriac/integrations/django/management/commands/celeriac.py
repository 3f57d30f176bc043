"""`manage.py celeriac`: runs the Celeriac CLI with this project's plan and app."""

import sys
from argparse import REMAINDER
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from celeriac.errors import CeleriacError
from celeriac.integrations.django.project import APP_PATH, project_plan
from celeriac.integrations.project import (
    celeriac_subprocess_environment,
    exec_celeriac,
    run_celeriac_subprocess,
)


class Command(BaseCommand):
    """Passes all arguments through to the `celeriac` CLI."""

    help = (
        "Celeriac's own command line: up, status, dead, why, check … (`manage.py celeriac --help` lists all)."
    )
    # `celeriac check` reports problems in the plan itself.
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Replace this process with the CLI, so that it handles options such as --help instead of Django."""
        exec_celeriac(argv[2:], _subprocess_environment(argv[2:]))

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        """Return a parser that treats every argument as positional, even if it looks like an option."""
        return super().create_parser(prog_name, subcommand, prefix_chars="\0", add_help=False, **kwargs)

    def add_base_argument(self, parser: CommandParser, *args: Any, **kwargs: Any) -> None:
        """Omit Django's standard options, which the CLI does not support."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Accept the arguments of `call_command("celeriac", ...)`."""
        parser.add_argument("arguments", nargs=REMAINDER)
        parser.set_defaults(force_color=False, no_color=False, skip_checks=True)

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the CLI in a subprocess, for `call_command`.

        Raises:
            CommandError: If the exit code is not 0.
        """
        arguments = options["arguments"]
        code = run_celeriac_subprocess(arguments, _subprocess_environment(arguments))
        if code:
            raise CommandError(f"celeriac ended with {code}", returncode=code)


def _subprocess_environment(arguments: list[str]) -> dict[str, str]:
    try:
        plan = project_plan()
    except CeleriacError as error:
        sys.stderr.write(f"{error}\n")
        sys.exit(2)
    return celeriac_subprocess_environment(
        arguments, plan, APP_PATH, DJANGO_SETTINGS_MODULE=settings.SETTINGS_MODULE
    )
