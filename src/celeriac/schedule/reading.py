"""Collects an app's schedules from all sources."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256
from typing import Any

from celery import Celery
from celery.beat import ScheduleEntry, Scheduler

from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.plan import Plan, Schedule
from celeriac.schedule.planned import PlannedSchedule, times_from_celery_schedule
from celeriac.schedule.sending import has_result_backend
from celeriac.schedule.slots import Arguments, DeclaredSchedule, ScheduleTimes
from celeriac.schedule.tables import find_django_beat_tables

_MILLISECOND = timedelta(milliseconds=1)


def app_plan_or_default(app: Any) -> Plan:
    """Return an app's plan, or a default plan if the app does not use Celeriac."""
    plan = getattr(getattr(app, "celeriac", None), "plan", None)
    return plan if isinstance(plan, Plan) else Plan(name=app.main or "celeriac")


class InMemoryBeatScheduler(Scheduler):
    """A Celery scheduler that only loads the entries of `beat_schedule` and keeps them in memory.

    Attributes:
        is_touched: Whether `schedule` has been accessed, and so possibly modified, since this flag was reset.
    """

    is_touched = False

    def setup_schedule(self) -> None:
        # Celery does this in the opposite order, which would remove its result cleanup entry.
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.data)

    def get_schedule(self) -> dict[str, ScheduleEntry]:
        self.is_touched = True
        return self.data

    schedule = property(get_schedule, Scheduler.set_schedule)


class ScheduleReader:
    """Reads schedules from the plan, `beat_schedule`, `add_periodic_task` and django-celery-beat's tables.

    Attributes:
        was_last_read_complete: False if the last read was incomplete because Django's database was unavailable.
    """

    def __init__(self, app: Celery, entries: InMemoryBeatScheduler | None = None) -> None:
        """Create a reader for a running beat's `entries`, or for the app's initial ones.

        Django must already be set up, which Celery does when it imports the tasks.
        """
        self._app = app
        self._entries = InMemoryBeatScheduler(app) if entries is None else entries
        self._has_read_rows = False
        self.tables = find_django_beat_tables()
        self.was_last_read_complete = True

    def may_have_changed_since_last_read(self) -> bool:
        """Return whether a schedule may have changed since the last read began."""
        return self._entries.is_touched or (self.tables is not None and self.tables.has_changed_rows())

    def read(self) -> Iterator[DeclaredSchedule]:
        """Yield the current schedules, including disabled rows of django-celery-beat."""
        self._entries.is_touched, self.was_last_read_complete = False, True
        names: set[str] = set()
        if self.tables is not None:
            try:
                for declared in self.tables.read():
                    names.add(declared.name)
                    yield declared
                self._has_read_rows = True
            except self.tables.errors as error:
                self.was_last_read_complete = False
                emit("schedule", "schedule.tables_unavailable", error=str(error).strip())
                if self._has_read_rows:
                    return
        for name, entry in list(self._entries.data.items()):
            # A row with the same name takes precedence even if it is disabled, so that the admin controls it.
            if name not in names:
                yield _declared_schedule_from_beat_entry(self._app, name, entry)


def read_enabled_schedules(app: Celery) -> list[DeclaredSchedule]:
    """Return the app's enabled schedules, including invalid ones."""
    return [
        declared for declared in ScheduleReader(app).read() if declared.slots is not None or declared.fault
    ]


def declare_schedule(
    app: Celery,
    name: str,
    schedule: Schedule,
    times: ScheduleTimes | None,
    load_arguments: Callable[[], Arguments] | None = None,
) -> DeclaredSchedule:
    """Describe a schedule of the plan or, with `load_arguments`, a stored one."""
    offset_ms, fault = 0, None
    if isinstance(schedule.jitter, timedelta):
        offset_ms = int.from_bytes(sha256(name.encode()).digest()) % (schedule.jitter // _MILLISECOND or 1)
    if schedule.overlap != "allow" and not has_result_backend(app):
        fault = f'overlap = "{schedule.overlap}" requires a result backend, and the app has none'
    return DeclaredSchedule(
        name=name,
        task=schedule.task,
        slots=times,
        source="plan" if load_arguments is None else "stored",
        options={"queue": schedule.queue} if schedule.queue else {},
        catch_up=schedule.catch_up,
        overlap=schedule.overlap,
        fault=fault,
        offset_s=offset_ms / 1000,
        load_arguments=load_arguments,
    )


def _declared_schedule_from_beat_entry(app: Celery, name: str, entry: ScheduleEntry) -> DeclaredSchedule:
    schedule: Any = entry.schedule
    planned = schedule.planned if isinstance(schedule, PlannedSchedule) else None
    times, error_text = None, None
    try:
        times = times_from_celery_schedule(schedule) if planned is None else schedule.slots
    except CeleriacError as error:
        error_text = str(error)
    args, kwargs, options = entry.args or (), entry.kwargs or {}, entry.options or {}
    if planned is None:
        return DeclaredSchedule(name, entry.task, times, "code", args, kwargs, options, fault=error_text)
    declared = declare_schedule(app, name, planned, times)
    # The application may have changed the entry.
    return replace(
        declared,
        task=entry.task,
        args=args,
        kwargs=kwargs,
        options=options,
        fault=declared.fault or error_text,
    )
