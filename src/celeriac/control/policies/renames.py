"""Finds the tasks whose pauses and overrides are stored under a former name."""

from collections.abc import Callable
from contextlib import suppress

lazy from celery import Celery

from celeriac.plan import Plan
from celeriac.tasks.former_names import former_names_of


def load_current_names(plan: Plan, load: Callable[[], Celery]) -> dict[str, str]:
    """Return the current name of each renamed task by its former name. This imports the task modules."""
    in_code: dict[str, str] = {}
    with suppress(Exception):  # An operator must be able to act while the app is broken.
        app = load()
        app.loader.import_default_modules()
        in_code.update(former_names_of(app))
    return in_code | plan.entries.current_names
