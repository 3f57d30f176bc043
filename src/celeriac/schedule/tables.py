"""Reads schedules from django-celery-beat's tables, and writes back `last_run_at` and `total_run_count`.

Rows are read in batches as plain values, because model instances would use most of a beat's time and memory.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from kombu.utils.json import loads

from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.schedule.planned import times_from_celery_schedule
from celeriac.schedule.slots import DeclaredSchedule, OneOffTime, ScheduleTimes, TimesWithinDateRange

#: How often to poll for changes.
POLL_INTERVAL_S = 2.0
#: Rows per query. Old versions of SQLite allow only 999 parameters.
_ROWS_PER_QUERY = 500
#: The schedule types, in django-celery-beat's order of precedence.
_SCHEDULE_TYPES = ("interval", "crontab", "solar", "clocked")
#: Columns that are passed to `apply_async` unchanged.
_OPTIONS = ("queue", "exchange", "routing_key", "priority")
_COLUMNS = (
    "pk", "name", "task", "enabled", "args", "kwargs", "headers", "expires", "expire_seconds", "start_time", "one_off",
    "last_run_at", "date_changed", *_OPTIONS, *(f"{schedule_type}_id" for schedule_type in _SCHEDULE_TYPES),
)  # fmt: skip
#: The occurrences of each schedule row, or the error that it caused, by type and id.
_TimesByScheduleRow = dict[tuple[str, Any], ScheduleTimes | Exception]
#: Replaces the time of the last change until all rows have been read.
_UNREAD = object()
_EMPTY = (None, "", "[]", "{}")
#: Shared by all rows without arguments or options, to save memory.
_EMPTY_DICT: dict[str, Any] = {}


def find_django_beat_tables() -> DjangoBeatTables | None:
    """Return the tables if Django is set up with django_celery_beat in INSTALLED_APPS, and otherwise None."""
    if find_spec("django") is None or find_spec("django_celery_beat") is None:
        return None
    apps: Any = import_module("django.apps").apps
    if not apps.ready or not apps.is_installed("django_celery_beat"):
        return None
    return DjangoBeatTables()


class DjangoBeatTables:
    """The rows of `PeriodicTask`, as schedules.

    Attributes:
        errors: The exceptions that Django raises when the database is unavailable.
    """

    def __init__(self) -> None:
        self._models: Any = import_module("django_celery_beat.models")
        self._close_old_connections: Any = import_module("django.db").close_old_connections
        self.errors: tuple[type[Exception], ...] = (
            import_module("django.db.utils").DatabaseError,
            import_module("django.db.utils").InterfaceError,
        )
        self._edited_at: object = _UNREAD
        self._next_poll_at = 0.0
        self._unrecorded: list[tuple[list[str], float]] = []

    def has_changed_rows(self) -> bool:
        """Return whether a row has changed since the last read began. Queries at most every two seconds."""
        if time.monotonic() < self._next_poll_at:
            return False
        self._next_poll_at = time.monotonic() + POLL_INTERVAL_S
        try:
            self._write_last_run_times()
            return bool(self._models.PeriodicTasks.last_change() != self._edited_at)
        except self.errors as error:
            emit("schedule", "schedule.tables_unavailable", error=str(error).strip())
            return False

    def read(self) -> Iterator[DeclaredSchedule]:
        """Yield every row as a schedule. A disabled row has no occurrences. Raises one of `errors` on failure."""
        # An incomplete read must be repeated.
        self._edited_at, self._next_poll_at = _UNREAD, time.monotonic() + POLL_INTERVAL_S
        self._write_last_run_times()
        edited_at = self._models.PeriodicTasks.last_change()
        rows = self._models.PeriodicTask.objects.order_by("pk").values_list(*_COLUMNS, named=True)
        times_by_row: _TimesByScheduleRow = {}
        batch = list(rows[:_ROWS_PER_QUERY])
        while batch:
            self._load_schedule_times_for_rows(batch, times_by_row)
            yield from (_periodic_task_row_to_schedule(row, times_by_row) for row in batch)
            batch = list(rows.filter(pk__gt=batch[-1].pk)[:_ROWS_PER_QUERY])
        self._edited_at = edited_at

    def has_row(self, name: str) -> bool:
        """Return whether a row has this name."""
        return bool(self._models.PeriodicTask.objects.filter(name=name).exists())

    def record_last_run(self, names: Sequence[str], at: float) -> None:
        """Record that the tasks of these rows were sent, and disable the one-off rows."""
        self._unrecorded += [
            (list(names[start : start + _ROWS_PER_QUERY]), at)
            for start in range(0, len(names), _ROWS_PER_QUERY)
        ]
        try:
            self._write_last_run_times()
        except self.errors as error:
            emit("schedule", "schedule.tables_unavailable", error=str(error).strip())

    def _write_last_run_times(self) -> None:
        expressions: Any = import_module("django.db.models")
        self._close_old_connections()
        while self._unrecorded:
            names, at = self._unrecorded[0]
            # Use UPDATE, because saving the models would overwrite concurrent changes in the admin.
            rows = self._models.PeriodicTask.objects.filter(name__in=names)
            sent_at = _to_django_datetime(datetime.fromtimestamp(at, UTC))
            rows.update(last_run_at=sent_at, total_run_count=expressions.F("total_run_count") + 1)
            rows.filter(one_off=True).update(enabled=False, total_run_count=0)
            self._unrecorded.pop(0)

    def _load_schedule_times_for_rows(self, rows: Sequence[Any], times_by_row: _TimesByScheduleRow) -> None:
        for schedule_type in _SCHEDULE_TYPES:
            unknown = {
                number
                for row in rows
                if (number := getattr(row, f"{schedule_type}_id"))
                and (schedule_type, number) not in times_by_row
            }
            if unknown:
                model = self._models.PeriodicTask._meta.get_field(schedule_type).related_model
                for number, found in model.objects.in_bulk(unknown).items():
                    try:
                        times_by_row[schedule_type, number] = times_from_celery_schedule(found.schedule)
                    except Exception as error:
                        times_by_row[schedule_type, number] = error


def _periodic_task_row_to_schedule(row: Any, times_by_row: _TimesByScheduleRow) -> DeclaredSchedule:
    error_text = None
    if row.enabled:
        try:
            return _parse_periodic_task_row(row, times_by_row)
        except Exception as error:
            # One invalid row must not stop the others.
            error_text = (
                str(error) if isinstance(error, CeleriacError) else f"{type(error).__name__}: {error}"
            )
    return DeclaredSchedule(name=row.name, task=row.task, slots=None, source="django", fault=error_text)


def _parse_periodic_task_row(row: Any, times_by_row: _TimesByScheduleRow) -> DeclaredSchedule:
    schedule_types = (
        (schedule_type, getattr(row, f"{schedule_type}_id")) for schedule_type in _SCHEDULE_TYPES
    )
    times = next(
        (times_by_row[schedule_type] for schedule_type in schedule_types if schedule_type[1] is not None),
        None,
    )
    if times is None:
        raise ValueError(f"none of {', '.join(_SCHEDULE_TYPES)} is set")
    if isinstance(times, Exception):
        raise times
    if row.start_time is not None or row.expires is not None:
        times = TimesWithinDateRange(times, _to_timestamp(row.start_time), _to_timestamp(row.expires))
    options = {name: getattr(row, name) for name in _OPTIONS if getattr(row, name) is not None}
    if row.expires or row.expire_seconds:
        options["expires"] = row.expires or row.expire_seconds
    headers = _parse_json_column(row.headers, dict)
    if headers:
        options["headers"] = headers
    return DeclaredSchedule(
        name=row.name,
        task=row.task,
        slots=times,
        source="django",
        args=tuple(_parse_json_column(row.args, list)),
        kwargs=_parse_json_column(row.kwargs, dict) or _EMPTY_DICT,
        options=options or _EMPTY_DICT,
        is_single=row.one_off,
        # Match DatabaseScheduler, which sends a clocked task even if its time had passed when it was saved.
        since=0.0 if isinstance(times, OneOffTime) else _to_timestamp(row.last_run_at or row.date_changed),
    )


def _parse_json_column(text: str | None, kind: type[Any]) -> Any:
    # Only use kombu's decoder for its extended types, because it is three times slower.
    found = kind() if text in _EMPTY else loads(text) if "__type__" in text else json.loads(text)
    if not isinstance(found, kind):
        raise TypeError(f"{text} is not a JSON {'object' if kind is dict else 'array'}")
    return found


def _to_timestamp(value: datetime | None) -> float | None:
    # Without USE_TZ Django's times are naive, in its own zone, which is the process's.
    return None if value is None else value.timestamp()


def _to_django_datetime(moment: datetime) -> datetime:
    settings: Any = import_module("django.conf").settings
    return moment if settings.USE_TZ else moment.astimezone().replace(tzinfo=None)
