"""Reads schedules from django-celery-beat's tables, and keeps the tables up to date as `DatabaseScheduler` does.

Rows are read in batches as plain values, because model instances would use most of a beat's time and memory.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime, tzinfo
from importlib import import_module
from importlib.util import find_spec
from itertools import batched
from typing import Any

from kombu.utils.json import loads

from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.schedule.copies import has_storable_call
from celeriac.schedule.planned import times_from_celery_schedule
from celeriac.schedule.slots import (
    DeclaredSchedule,
    OneOffTime,
    RowState,
    ScheduleTimes,
    TimesWithinDateRange,
)
from celeriac.system.clock import SYSTEM, Clock

#: How often to poll for changes.
POLL_INTERVAL_S = 2.0
#: How often to read all rows anyway, because `QuerySet.update()` does not record a change.
_RELOAD_INTERVAL_S = 300.0
#: Rows per query. Old versions of SQLite allow only 999 parameters.
_ROWS_PER_QUERY = 500
#: The schedule types, in django-celery-beat's order of precedence.
_SCHEDULE_TYPES = ("interval", "crontab", "solar", "clocked")
#: Columns that are passed to `apply_async` unchanged.
_OPTIONS = ("queue", "exchange", "routing_key", "priority")
_COLUMNS = (
    "pk", "name", "task", "enabled", "args", "kwargs", "headers", "expires", "expire_seconds", "start_time", "one_off",
    "last_run_at", "total_run_count", "date_changed", "description", *_OPTIONS,
    *(f"{schedule_type}_id" for schedule_type in _SCHEDULE_TYPES),
)  # fmt: skip
#: The occurrences of each schedule row, or the error that it caused, by type and id.
type _TimesByScheduleRow = dict[tuple[str, Any], ScheduleTimes | Exception]
#: Replaces the time of the last change until all rows have been read.
_UNREAD = sentinel("_UNREAD")
_DISABLED = {"enabled": False, "last_run_at": None}
#: The descriptions that mark a row which beat has created. They are stored data, and must not be reworded.
_COPY = (
    "Copied from the code. Celeriac disables this row when its entry is removed, unless you edit this text."
)
_RETIRED = "Disabled by Celeriac, because its entry was removed from the code."
#: The columns that an entry's arguments and options are copied to.
_CALL_COLUMNS = ("args", "kwargs", "headers", "expire_seconds", *_OPTIONS)
_EMPTY = (None, "", "[]", "{}")
#: Shared by all rows without arguments or options, to save memory.
_EMPTY_DICT: dict[str, Any] = {}


def has_django_beat_tables() -> bool:
    """Return whether Django is set up with django_celery_beat in INSTALLED_APPS."""
    if find_spec("django") is None or find_spec("django_celery_beat") is None:
        return False
    apps: Any = import_module("django.apps").apps
    return bool(apps.ready and apps.is_installed("django_celery_beat"))


def find_django_beat_tables(clock: Clock = SYSTEM) -> DjangoBeatTables | None:
    """Return the tables, or None if the application has none."""
    return DjangoBeatTables(clock) if has_django_beat_tables() else None


class DjangoBeatTables:
    """The rows of `PeriodicTask`, as schedules. This never writes, and leaves the caller's transaction usable.

    Attributes:
        errors: The exceptions that Django raises when the database is unavailable.
        copied_names: The entries of the code that run only from their rows.
    """

    def __init__(self, clock: Clock = SYSTEM) -> None:
        self._models: Any = import_module("django_celery_beat.models")
        self._db: Any = import_module("django.db")
        self._clock = clock
        self.errors: tuple[type[Exception], ...] = (self._db.DatabaseError, self._db.InterfaceError)
        self.copied_names: set[str] = set()

    def read(self) -> Iterator[DeclaredSchedule]:
        """Yield every row as a schedule. A disabled row has no occurrences. Raises one of `errors` on failure."""
        rows = self._rows_in_use().order_by("pk").values_list(*_COLUMNS, named=True)
        times_by_row: _TimesByScheduleRow = {}
        remaining = rows
        while True:
            with self._savepoint():
                batch = list(remaining[:_ROWS_PER_QUERY])
                self._load_schedule_times_for_rows(batch, times_by_row)
            if not batch:
                return
            now = self._clock.wall()
            yield from (_periodic_task_row_to_schedule(row, times_by_row, now) for row in batch)
            remaining = rows.filter(pk__gt=batch[-1].pk)

    def has_row(self, name: str) -> bool:
        """Return whether a row has this name."""
        with self._savepoint():
            return bool(self._rows_in_use().filter(name=name).exists())

    def _rows_in_use(self) -> Any:
        """The row of a removed entry must not override a schedule that has moved to the plan."""
        return self._models.PeriodicTask.objects.exclude(description=_RETIRED, enabled=False)

    def _savepoint(self) -> AbstractContextManager[object]:
        """On PostgreSQL, a failed query would otherwise abort the caller's transaction."""
        alias = self._db.router.db_for_read(self._models.PeriodicTask)
        is_in_transaction = self._db.connections[alias].in_atomic_block
        return self._db.transaction.atomic(alias) if is_in_transaction else nullcontext()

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


class MaintainedBeatTables(DjangoBeatTables):
    """The tables as a beat uses them. It watches them for changes, and writes what `DatabaseScheduler` writes.

    A write that fails is repeated before the next read.
    """

    def __init__(self, clock: Clock = SYSTEM) -> None:
        super().__init__(clock)
        self._edited_at: object = _UNREAD
        self._next_poll_at = 0.0
        self._reload_at = 0.0
        self._unrecorded: list[tuple[list[str], float]] = []
        self._uncopied: dict[str, Mapping[str, Any]] = {}
        self._names_in_code: set[str] = set()

    def has_changed_rows(self) -> bool:
        """Return whether a row may have changed since the last read began. Queries at most every two seconds."""
        if self._clock.steady() < self._next_poll_at:
            return False
        self._next_poll_at = self._clock.steady() + POLL_INTERVAL_S
        try:
            self._write_pending_changes()
            is_edited = self._models.PeriodicTasks.last_change() != self._edited_at
        except self.errors as error:
            emit("schedule", "schedule.tables_unavailable", error=str(error).strip())
            return False
        return bool(is_edited or self._clock.steady() >= self._reload_at)

    def read(self) -> Iterator[DeclaredSchedule]:
        # An incomplete read must be repeated.
        self._edited_at, self._next_poll_at = _UNREAD, self._clock.steady() + POLL_INTERVAL_S
        self._write_pending_changes()
        edited_at = self._models.PeriodicTasks.last_change()
        self._match_copies_to_code()
        self._disable_finished_rows()
        yield from super().read()
        self._edited_at = edited_at

    def copy_entries(self, entries: Mapping[str, Mapping[str, Any]], *, to_create: set[str]) -> None:
        """Write entries of `beat_schedule` to the rows of the same names, and create those in `to_create`."""
        self._uncopied = dict(entries)
        self._names_in_code = set(entries)
        self.copied_names = to_create
        self._try_to_write()

    def record_last_run(self, names: Sequence[str], at: float) -> None:
        """Record that the tasks of these rows were sent, and disable the one-off rows."""
        self._unrecorded += [(list(chunk), at) for chunk in batched(names, _ROWS_PER_QUERY)]
        self._try_to_write()

    def _try_to_write(self) -> None:
        try:
            self._write_pending_changes()
        except self.errors as error:
            emit("schedule", "schedule.tables_unavailable", error=str(error).strip())

    def _write_pending_changes(self) -> None:
        # A test's beat runs inside the test's transaction, whose connection Django would take for a broken one.
        if not any(each.in_atomic_block for each in self._db.connections.all(initialized_only=True)):
            self._db.close_old_connections()
        for name, entry in list(self._uncopied.items()):
            self._copy_entry(name, entry)
            del self._uncopied[name]
        while self._unrecorded:
            names, at = self._unrecorded[0]
            # Use UPDATE, because saving the models would overwrite concurrent changes in the admin.
            rows = self._models.PeriodicTask.objects.filter(name__in=names)
            times = {
                "last_run_at": _to_django_datetime(at, _zone_of_last_run()),
                "date_changed": _to_django_datetime(at),
            }
            count = import_module("django.db.models").F("total_run_count") + 1
            rows.filter(one_off=True).update(**times, enabled=False, total_run_count=0)
            rows.filter(one_off=False).update(**times, total_run_count=count)
            self._unrecorded.pop(0)

    def _copy_entry(self, name: str, entry: Mapping[str, Any]) -> None:
        try:
            with self._db.transaction.atomic(self._db.router.db_for_write(self._models.PeriodicTask)):
                self._write_row(name, entry)
        except self._db.OperationalError, self._db.InterfaceError, self._db.ProgrammingError:
            raise
        except Exception as error:
            # The database may refuse a long name, for example. Without a row, the entry runs from the code.
            self.copied_names.discard(name)
            emit("schedule", "schedule.not_copied", schedule=name, error=f"{type(error).__name__}: {error}")

    def _write_row(self, name: str, entry: Mapping[str, Any]) -> None:
        model_entry: Any = import_module("django_celery_beat.schedulers").ModelEntry
        rows = self._models.PeriodicTask.objects.filter(name=name)
        before = rows.values("date_changed", *_CALL_COLUMNS).first()
        if before is None:
            if name in self.copied_names:
                model_entry.from_entry(name, **entry, description=_COPY)
            return
        if has_storable_call(entry):
            model_entry.from_entry(name, **entry)
        else:
            model_entry.from_entry(name, task=entry["task"], schedule=entry["schedule"])
            rows.update(**{column: before[column] for column in _CALL_COLUMNS})
        if not hasattr(entry["schedule"], "run_every"):
            # A row that has not run yet counts from its last change, so it would lose a time just missed.
            rows.update(date_changed=before["date_changed"])

    def _match_copies_to_code(self) -> None:
        """Disable the rows that beat has created for entries that are gone, and enable those whose entries are back.

        Only the leader does this, so that two releases cannot undo each other's changes during a deploy.
        """
        rows = self._models.PeriodicTask.objects
        changed_at = _to_django_datetime(self._clock.wall())
        running = rows.filter(description=_COPY, enabled=True)
        for name in set(running.values_list("name", flat=True)) - self._names_in_code:
            running.filter(name=name).update(**_DISABLED, description=_RETIRED, date_changed=changed_at)
        retired = rows.filter(description=_RETIRED)
        for name in set(retired.values_list("name", flat=True)) & self._names_in_code:
            retired.filter(name=name).update(enabled=True, description=_COPY, date_changed=changed_at)

    def _disable_finished_rows(self) -> None:
        """Disable the rows that have expired and the one-off rows that have run, and note when the next one expires."""
        now = self._clock.wall()
        rows, changed_at = self._models.PeriodicTask.objects.filter(enabled=True), _to_django_datetime(now)
        rows.filter(expires__lte=changed_at).update(**_DISABLED, date_changed=changed_at)
        finished = rows.filter(one_off=True, total_run_count__gt=0)
        finished.update(**_DISABLED, date_changed=changed_at, total_run_count=0)
        expiries = rows.exclude(expires=None).order_by("expires").values_list("expires", flat=True)
        expires_at = _to_timestamp(expiries.first()) or math.inf
        self._reload_at = self._clock.steady() + min(_RELOAD_INTERVAL_S, expires_at - now)


def _periodic_task_row_to_schedule(
    row: Any, times_by_row: _TimesByScheduleRow, now: float
) -> DeclaredSchedule:
    error_text = None
    is_expired = row.expires is not None and row.expires.timestamp() <= now
    if row.enabled and not is_expired and not (row.one_off and row.total_run_count):
        try:
            return _parse_periodic_task_row(row, times_by_row)
        except Exception as error:
            # One invalid row must not stop the others.
            error_text = (
                str(error) if isinstance(error, CeleriacError) else f"{type(error).__name__}: {error}"
            )
    state = None
    if row.crontab_id or row.solar_id:
        # Only these skip the times that pass while they are disabled, so the ledger needs no others.
        state = RowState(row.pk, None, row.date_changed.timestamp(), None)
    return DeclaredSchedule(row.name, row.task, slots=None, source="django", row=state, fault=error_text)


def _parse_periodic_task_row(row: Any, times_by_row: _TimesByScheduleRow) -> DeclaredSchedule:
    times = None
    for schedule_type in _SCHEDULE_TYPES:
        schedule_id = getattr(row, f"{schedule_type}_id")
        if schedule_id is not None:
            times = times_by_row[schedule_type, schedule_id]
            break
    if times is None:
        raise ValueError(f"none of {', '.join(_SCHEDULE_TYPES)} is set")
    if isinstance(times, Exception):
        raise times
    starts_at = _to_timestamp(row.start_time)
    last_run_at = row.last_run_at
    if last_run_at is not None and last_run_at.tzinfo is None:
        last_run_at = last_run_at.replace(tzinfo=_zone_of_last_run())
    if starts_at is not None and isinstance(times, OneOffTime):
        times = OneOffTime(times.next_occurrence_after(starts_at) or starts_at)
    if starts_at is not None or row.expires is not None:
        times = TimesWithinDateRange(times, starts_at, _to_timestamp(row.expires))
    options = {name: getattr(row, name) for name in _OPTIONS if getattr(row, name) is not None}
    expires = row.expires or row.expire_seconds
    if expires:
        options["expires"] = expires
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
        is_copy=row.description == _COPY,
        row=RowState(row.pk, _to_timestamp(last_run_at), row.date_changed.timestamp(), starts_at),
    )


def _parse_json_column(text: str | None, kind: type[Any]) -> Any:
    # Only use kombu's decoder for its extended types, because it is three times slower.
    found = kind() if text in _EMPTY else loads(text) if "__type__" in text else json.loads(text)
    if not isinstance(found, kind):
        raise TypeError(f"{text} is not a JSON {'object' if kind is dict else 'array'}")
    return found


def _zone_of_last_run() -> tzinfo | None:
    """Return the zone of a naive `last_run_at`, or None for Django's own zone, which is the process's."""
    settings: Any = import_module("django.conf").settings
    return None if getattr(settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True) else UTC


def _to_timestamp(value: datetime | None) -> float | None:
    # Without USE_TZ Django's times are naive, in its own zone, which is the process's.
    return None if value is None else value.timestamp()


def _to_django_datetime(timestamp: float, naive_zone: tzinfo | None = None) -> datetime:
    settings: Any = import_module("django.conf").settings
    moment = datetime.fromtimestamp(timestamp, UTC)
    return moment if settings.USE_TZ else moment.astimezone(naive_zone).replace(tzinfo=None)
