"""`manage.py test_celery`: send the site's tasks to the workers and print the results."""

import time
from argparse import ArgumentParser
from collections.abc import Callable
from typing import Any, NamedTuple

from celery.exceptions import TimeoutError as NoResult
from celery.result import AsyncResult
from django.core.management.base import BaseCommand, CommandError
from django.db.models import Model

from apps.main import tasks
from apps.main.models import ContactMessage, Project, UserAction


class Sent(NamedTuple):
    """A sent task and the test row that was created for it, if any."""

    result: AsyncResult
    row: Model | None = None


def _notification(email: str) -> Sent:
    message = ContactMessage.objects.create(name="Test", email=email, text="Sent by manage.py test_celery.")
    return Sent(tasks.send_notification.delay(message.pk, ["writer"] if email else []), message)


def _action(_email: str) -> Sent:
    project = Project.objects.first()
    if project is None:
        raise CommandError("There is no project to act on. Add one in the admin.")
    # An unlike without an earlier like has no visible effect.
    action = UserAction.objects.create(kind=UserAction.Kind.UNLIKE, visitor="test_celery", project=project)
    return Sent(tasks.process_user_action.delay(action.pk), action)


SENDERS: dict[str, Callable[[str], Sent]] = {
    "notification": _notification,
    "action": _action,
    "analytics": lambda _: Sent(tasks.update_analytics.delay()),
    "cleanup": lambda _: Sent(tasks.cleanup_temp_files.delay()),
    "health": lambda _: Sent(tasks.health_check.delay()),
    "reports": lambda _: Sent(tasks.generate_reports.delay()),
    "backup": lambda _: Sent(tasks.backup_data.delay()),
}


class Command(BaseCommand):
    help = "Send the site's tasks to its workers and print the results."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--task", choices=[*SENDERS, "all"], default="all")
        parser.add_argument(
            "--timeout",
            type=float,
            default=30.0,
            metavar="SECONDS",
            help="seconds to wait for each task (default: 30)",
        )
        parser.add_argument(
            "--email",
            default="",
            metavar="ADDRESS",
            help="send the notification to this address (default: none)",
        )

    def handle(self, *, task: str, timeout: float, email: str, **_: Any) -> None:
        """Send all tasks before waiting, so that they run concurrently. Delete the test rows afterwards."""
        began = time.monotonic()
        sent = {name: send(email) for name, send in SENDERS.items() if task in (name, "all")}
        bad = []
        for name, (result, row) in sent.items():
            if not self._say(name, result, began + timeout):
                bad.append(name)  # keep the row, because the task may still need it
            elif row is not None:
                row.delete()
        if bad:
            raise CommandError(f"these tasks did not succeed: {', '.join(bad)}")

    def _say(self, name: str, result: AsyncResult, deadline: float) -> bool:
        try:
            value = result.get(timeout=max(deadline - time.monotonic(), 0.1))
        except NoResult:
            self.stdout.write(
                self.style.ERROR(
                    f"{name:<13} {result.state}: no result in time; see manage.py celeriac why {result.id}"
                )
            )
        except Exception as error:  # get() re-raises the task's exception
            self.stdout.write(self.style.ERROR(f"{name:<13} failed: {type(error).__name__}: {error}"))
        else:
            self.stdout.write(f"{name:<13} {self.style.SUCCESS('ok')} {value}")
            return True
        return False
