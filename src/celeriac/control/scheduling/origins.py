"""Finds where a schedule is defined, for an operator who wants to change it."""

import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from celeriac.plan import Plan
from celeriac.plan.check import locations_in_plan

_ELSEWHERE = {"stored": "the coordination store", "django": "Django's admin, under Periodic tasks"}


def describe_origin(plan: Plan, name: str, source: str) -> str:
    """Return the place that defines a schedule. The app must have been imported."""
    if source in _ELSEWHERE:
        return _ELSEWHERE[source]
    if source == "plan":
        return locations_in_plan(plan).format_location(("schedules", name))
    if name == "celery.backend_cleanup":
        return "Celery, for the setting result_expires"
    # Celery does not remember the place. A schedule without a name of its own is named after its call.
    pattern = r"add_periodic_task\(" if name.endswith(")") else rf"""(["']){re.escape(name)}\1"""
    places = " or ".join(sorted(set(_matching_lines(plan.folder, re.compile(pattern))))[:3])
    return f"{places or 'the app'}, with beat_schedule or add_periodic_task"


def _matching_lines(folder: Path, pattern: re.Pattern[str]) -> Iterator[str]:
    for module in list(sys.modules.values()):
        with suppress(OSError, TypeError, ValueError):
            path = Path(vars(module).get("__file__") or "").relative_to(folder)
            if "site-packages" not in path.parts:
                lines = enumerate((folder / path).read_text("utf-8").splitlines(), 1)
                yield from (f"{path}:{number}" for number, line in lines if pattern.search(line))
