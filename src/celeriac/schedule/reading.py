"""Collects an app's schedules from all sources."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256
from typing import Any, override

from celery import Celery
from celery.beat import ScheduleEntry, Scheduler
from celery.schedules import crontab
from celery.utils.time import maybe_make_aware

from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.plan import Plan, Schedule
from celeriac.schedule.copies import complete_row, fits_in_row
from celeriac.schedule.own import read_last_runs
from celeriac.schedule.planned import PlannedSchedule, times_from_celery_schedule
from celeriac.schedule.selection import other_scheduler, uses_database_scheduler
from celeriac.schedule.sending import has_result_backend
from celeriac.schedule.slots import Arguments, DeclaredSchedule, ScheduleTimes
from celeriac.schedule.tables import (
    DjangoBeatTables,
    MaintainedBeatTables,
    find_django_beat_tables,
    has_django_beat_tables,
)
from celeriac.system.clock import SYSTEM, Clock

_MILLISECOND = timedelta(milliseconds=1)
_CLEANUP = "celery.backend_cleanup"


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

    @override
    def setup_schedule(self) -> None:
        # Celery does this in the opposite order, which would remove its result cleanup entry.
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.data)

    @override
    def get_schedule(self) -> dict[str, ScheduleEntry]:
        self.is_touched = True
        return self.data

    schedule = property(get_schedule, Scheduler.set_schedule)


class ScheduleReader:
    """Reads schedules from the plan, `beat_schedule`, `add_periodic_task` and django-celery-beat's tables.

    Attributes:
        was_last_read_complete: False if the last read was incomplete because Django's database was unavailable.
    """

    def __init__(
        self, app: Celery, entries: InMemoryBeatScheduler | None = None, clock: Clock = SYSTEM
    ) -> None:
        """Create a reader for a running beat's `entries`, or for the app's initial ones.

        Django must already be set up, which Celery does when it imports the tasks.
        """
        self._app = app
        self._entries = InMemoryBeatScheduler(app) if entries is None else entries
        self._has_read_rows = False
        self._stock_runs: dict[str, float] = {}
        self.tables: DjangoBeatTables | None = find_django_beat_tables(clock)
        self.was_last_read_complete = True

    def read(self) -> Iterator[DeclaredSchedule]:
        """Yield the current schedules, including disabled rows of django-celery-beat."""
        self._entries.is_touched, self.was_last_read_complete = False, True
        names: set[str] = set()
        if self.tables is not None:
            try:
                for declared in self.tables.read():
                    names.add(declared.name)
                    entry = self._entry_in_code(declared.name)
                    yield declared if entry is None else complete_row(declared, entry)
                self._has_read_rows = True
            except self.tables.errors as error:
                self.was_last_read_complete = False
                emit("schedule", "schedule.tables_unavailable", error=str(error).strip())
                if self._has_read_rows:
                    return
            names |= self.tables.copied_names
        for name, entry in list(self._entries.data.items()):
            # A row with the same name takes precedence even if it is disabled, so that the admin controls it.
            if name not in names:
                yield _declared_schedule_from_beat_entry(self._app, name, entry, self._stock_runs.get(name))

    def as_after_restart(self, declared: DeclaredSchedule) -> DeclaredSchedule:
        """Return a schedule with the call that the next beat writes to its row."""
        if declared.source != "django":
            return declared
        entry = self._entry_in_code(declared.name)
        if entry is not None:
            return _declared_schedule_from_beat_entry(self._app, declared.name, entry, None)
        if declared.is_copy:
            return replace(declared, slots=None)
        return declared

    def _entry_in_code(self, name: str) -> ScheduleEntry | None:
        entry = self._entries.data.get(name)
        if entry is None or isinstance(entry.schedule, PlannedSchedule):
            return None
        return entry


class BeatScheduleReader(ScheduleReader):
    """The reader of a running beat. It takes over the state of Celery's schedulers, and maintains Django's tables."""

    tables: MaintainedBeatTables | None

    def __init__(
        self, app: Celery, entries: InMemoryBeatScheduler, schedule_file: str, clock: Clock = SYSTEM
    ) -> None:
        super().__init__(app, entries, clock)
        self._stock_runs = read_last_runs(schedule_file)
        self.tables = MaintainedBeatTables(clock) if has_django_beat_tables() else None
        if self.tables is not None:
            has_own_rows = uses_database_scheduler(app)
            copies = _entries_to_copy(app, entries.data, with_cleanup=has_own_rows)
            to_create = {name for name, entry in copies.items() if has_own_rows and fits_in_row(entry)}
            self.tables.copy_entries(copies, to_create=to_create)

    def may_have_changed_since_last_read(self) -> bool:
        """Return whether a schedule may have changed since the last read began."""
        return self._entries.is_touched or (self.tables is not None and self.tables.has_changed_rows())


def _entries_to_copy(
    app: Celery, entries: Mapping[str, ScheduleEntry], *, with_cleanup: bool
) -> dict[str, Mapping[str, Any]]:
    """Return the entries that `DatabaseScheduler` writes to its tables when it starts."""
    copies: dict[str, Mapping[str, Any]] = {}
    if with_cleanup and app.conf.result_expires:
        options = {"expire_seconds": 12 * 3600}
        copies[_CLEANUP] = {"task": _CLEANUP, "schedule": crontab("0", "4", app=app), "options": options}
    for name, entry in app.conf.beat_schedule.items():
        schedule: Any = entries[name].schedule
        if not isinstance(schedule, PlannedSchedule):
            copies[name] = {**entry, "schedule": schedule}
    return copies


def read_enabled_schedules(app: Celery) -> list[DeclaredSchedule]:
    """Return the app's enabled schedules, including invalid ones unless another scheduler class may understand them."""
    has_faults = other_scheduler(app) is None
    return [
        declared
        for declared in ScheduleReader(app).read()
        if (has_faults if declared.fault else declared.slots is not None)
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
        options=schedule.send_options,
        catch_up=schedule.catch_up,
        overlap=schedule.overlap,
        fault=fault,
        offset_s=offset_ms / 1000,
        load_arguments=load_arguments,
    )


def _declared_schedule_from_beat_entry(
    app: Celery, name: str, entry: ScheduleEntry, stock_run: float | None
) -> DeclaredSchedule:
    schedule: Any = entry.schedule
    planned = schedule.planned if isinstance(schedule, PlannedSchedule) else None
    times, error_text = None, None
    try:
        times = times_from_celery_schedule(schedule) if planned is None else schedule.slots
    except CeleriacError as error:
        error_text = str(error)
    args, kwargs, options = entry.args or (), entry.kwargs or {}, entry.options or {}
    if planned is None:
        last_run_at = app.conf.beat_schedule.get(name, {}).get("last_run_at")
        since = maybe_make_aware(last_run_at).timestamp() if last_run_at else None
        declared = DeclaredSchedule(name, entry.task, times, "code", args, kwargs, options, fault=error_text)
        return replace(declared, since=since, stock_run=stock_run)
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
