"""Finds the tasks whose pauses and overrides are stored under a former name."""

from contextlib import suppress

from celeriac.runtime import System
from celeriac.tasks.former_names import former_names_of


def load_current_names(system: System) -> dict[str, str]:
    """Return the current name of each renamed task by its former name. This imports the task modules."""
    in_code: dict[str, str] = {}
    with suppress(Exception):  # An operator must be able to act while the app is broken.
        app = system.app
        app.loader.import_default_modules()
        in_code.update(former_names_of(app))
    return in_code | system.plan.entries.current_names
