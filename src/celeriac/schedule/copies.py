"""What a row of django-celery-beat can hold of an entry in `beat_schedule`, and what must still come from the code."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from celery.beat import ScheduleEntry
from kombu.utils.json import dumps, loads

from celeriac.schedule.slots import DeclaredSchedule

#: The options that django-celery-beat copies to a row. It drops all others.
_ROW_OPTIONS = ("queue", "exchange", "routing_key", "priority", "headers", "expire_seconds")


def fits_in_row(entry: Mapping[str, Any]) -> bool:
    """Return whether a row can hold an entry's times and its call."""
    when = entry["schedule"]
    if not type(when).__module__.startswith(("celery.", "django_celery_beat.")):
        return False
    if when.nowfun is not None or getattr(when, "relative", False):
        return False
    if getattr(when, "seconds", 0) % 1:
        return False  # An interval of 0.5 s would become 0.
    return has_storable_call(entry)


def has_storable_call(entry: Mapping[str, Any]) -> bool:
    """Return whether an entry's call can be written as JSON, which a `BeatLazyFunc` or a `Queue` cannot."""
    options = entry.get("options") or {}
    try:
        dumps([entry.get("args"), entry.get("kwargs"), *map(options.get, _ROW_OPTIONS)])
    except TypeError, ValueError:
        return False
    return True


def complete_row(row: DeclaredSchedule, entry: ScheduleEntry) -> DeclaredSchedule:
    """Return a row's schedule with the parts of its entry that the row cannot hold."""
    if row.slots is None or row.task != entry.task:
        return row
    args = entry.args or ()
    kwargs = entry.kwargs or {}
    options = entry.options or {}
    if not has_storable_call(vars(entry)):
        return replace(row, args=args, kwargs=kwargs, options=options)
    if loads(dumps([args, kwargs])) == [list(row.args), row.kwargs]:
        # The admin has not edited them, and JSON has lost types such as tuples and integer keys.
        row = replace(row, args=args, kwargs=kwargs)
    dropped = {name: value for name, value in options.items() if name not in _ROW_OPTIONS}
    return replace(row, options={**dropped, **row.options})
