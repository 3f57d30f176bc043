"""`manage.py celery_tutorial`: a guided tour of Celeriac that uses this project's plan and tasks."""

import json
import os
from argparse import ArgumentTypeError
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.utils import timezone

from celeriac.errors import CeleriacError
from celeriac.integrations.django.project import APP_PATH, project_app, project_plan
from celeriac.integrations.project import celeriac_subprocess_environment
from celeriac.onboarding.tutorial import (
    ROLES,
    STEPS,
    EnterPrompt,
    NonInteractivePrompt,
    TaskCall,
    TutorialScreen,
    existing_project_session,
    install_exit_signal_handlers,
    parse_tutorial_task_settings,
    run_steps,
    select_steps,
)

SETTING = "CELERIAC_TUTORIAL"
_INTERRUPTED = 130
#: The interval of the periodic task that the tutorial adds if no schedule is specified.
_PERIODIC_TASK_INTERVAL_S = 2


class Command(BaseCommand):
    """Runs the tutorial with the tasks specified in `settings.CELERIAC_TUTORIAL` and the options."""

    help = (
        "Run an interactive tour of workers, chains, dead letters and crash recovery with this project's tasks. "
        f"Choose the tasks in settings.{SETTING}, or with the options below."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the tutorial's options, including one for each entry in `ROLES`."""
        parser.add_argument("--no-input", "--noinput", action="store_true", help="do not wait for Enter")
        parser.add_argument("--list", action="store_true", help="list the steps and exit")
        parser.add_argument(
            "--step", action="append", default=[], metavar="NAME", help="run only this step; can be repeated"
        )
        for role, (kind, help_text) in ROLES.items():
            parse = {"task": str, "name": str, "number": int, "arguments": _parse_json_list}[kind]
            metavar = {"arguments": "JSON", "number": "N"}.get(kind, "NAME")
            parser.add_argument(f"--{role.replace('_', '-')}", type=parse, metavar=metavar, help=help_text)

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the tutorial.

        Raises:
            CommandError: At the first of the tutorial's checks that fails.
        """
        if options["list"]:
            for step in STEPS:
                self.stdout.write(f"{step.name:<10} {step.title}")
            return
        try:
            self._run_tutorial(options)
        except CeleriacError as error:
            raise CommandError(str(error)) from error
        except KeyboardInterrupt:
            raise CommandError("interrupted", returncode=_INTERRUPTED) from None

    def _run_tutorial(self, options: dict[str, Any]) -> None:
        steps = select_steps(options["step"])
        app = project_app()
        app.loader.import_default_modules()
        app.finalize(auto=True)
        overrides = {role: options[role] for role in ROLES if options[role] is not None}
        roles = parse_tutorial_task_settings(
            {**getattr(settings, SETTING, {}), **overrides}, app, at=f"settings.{SETTING}, or an option"
        )
        if apps.is_installed("django_celery_beat"):
            roles = replace(roles, ticking=partial(_temporary_periodic_task, roles.light))
        screen = TutorialScreen()
        prompt = NonInteractivePrompt() if options["no_input"] else EnterPrompt(screen)
        install_exit_signal_handlers()
        environ = celeriac_subprocess_environment(
            [], project_plan(), APP_PATH, DJANGO_SETTINGS_MODULE=settings.SETTINGS_MODULE
        )
        if options["no_color"]:
            os.environ["NO_COLOR"] = "1"
        with existing_project_session(app, roles, screen, environ) as session:
            session.prompt = prompt
            screen.print_title(f"Celeriac at work on {session.plan.name}")
            screen.print_text(
                """The tutorial runs real workers on this project's plan and broker, and stops them at the end. Lines
                with a check mark were verified in the broker or the task history."""
            )
            run_steps(session, steps)
        screen.print_closing_message(
            "The tutorial's processes have stopped. Any data that its tasks created remains."
        )


@contextmanager
def _temporary_periodic_task(call: TaskCall) -> Iterator[str]:
    """Create a django-celery-beat periodic task for the duration of the block, and yield its name."""
    tables = apps.get_app_config("django_celery_beat")
    interval, is_new = tables.get_model("IntervalSchedule").objects.get_or_create(
        every=_PERIODIC_TASK_INTERVAL_S, period="seconds"
    )
    # Set an expiry, so that the task does not keep running if the tutorial is killed.
    until = timezone.now() + timedelta(minutes=5)
    name = f"{call.task.rpartition('.')[2]}, every {_PERIODIC_TASK_INTERVAL_S} seconds (tutorial)"
    added, _ = tables.get_model("PeriodicTask").objects.update_or_create(
        name=name,
        defaults={"task": call.task, "args": json.dumps(call.args), "interval": interval, "expires": until},
    )
    try:
        yield name
    finally:
        added.delete()
        if is_new:
            interval.delete()


def _parse_json_list(text: str) -> list[object]:
    try:
        parsed = json.loads(text)
    except ValueError as error:
        raise ArgumentTypeError(f"{text!r} is not JSON: {error}") from error
    if not isinstance(parsed, list):
        raise ArgumentTypeError(f"{text!r} is not a JSON list of arguments, such as '[5]'")
    return parsed
