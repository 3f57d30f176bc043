"""Celery's timing rules, for the schedules that an application declares in its code or in django-celery-beat's tables.

Celery decides what is due from a schedule's last run. Here, the last run is in the ledger, and an edit of a row can
change it. docs/how-to/existing-schedules.md lists the differences from Celery's schedulers.
"""

import dataclasses
import dbm
import pickle
import time
from contextlib import suppress
from pathlib import Path

from celery.beat import PersistentScheduler
from celery.utils.time import maybe_make_aware
from msgspec.structs import replace

from celeriac.schedule.cron import CronTimes
from celeriac.schedule.ledger import OFF, ScheduleState
from celeriac.schedule.planned import ConditionalTimes
from celeriac.schedule.slots import (
    DeclaredSchedule,
    ElapsedTimes,
    OneOffTime,
    RowState,
    ScheduleTimes,
    count_from,
    is_counted_from_last_run,
    without_date_range,
)

#: Two records of one run differ by less than this, which allows for the time that publishing takes.
SAME_RUN_S = 1.0
#: For this long after a run, `DatabaseScheduler` overwrites a `last_run_at` that was saved from an outdated object.
_STALE_SAVE_S = 180.0
#: An older schedule file is left over from an earlier deployment, and would make every schedule overdue.
_SCHEDULE_FILE_MAX_AGE_S = 86_400.0


def reconcile(
    declared: DeclaredSchedule, entry: ScheduleState, now: float, deadline_s: float
) -> ScheduleState:
    """Return the ledger entry of an enabled schedule, with the changes of its times and its row applied."""
    times, row = declared.slots, declared.row
    assert times is not None
    if entry.text == OFF and declared.is_single and row == entry.row and entry.sent:
        return entry  # It has been sent, and beat could not disable its row.
    stock_run = declared.stock_run
    if entry.text != OFF and stock_run is not None and (entry.last_run or entry.settled) < stock_run <= now:
        # The application has gone back to Celery's beat for a while.
        entry = replace(entry, last_run=stock_run, settled=max(entry.settled, stock_run))
    if (entry.text, entry.row) == (times.text, row):
        return entry
    last_run = _find_last_run(declared, entry, now)
    settled = _find_settled(declared, entry, last_run, now, deadline_s)
    rewound_from = entry.rewound_from
    if entry.last_slot is not None and settled < entry.last_slot:
        # An occurrence that is sent again needs another id, or the broker would discard it.
        rewound_from = max(now, rewound_from + 1)
    return replace(
        entry, text=times.text, row=row, last_run=last_run, settled=settled, rewound_from=rewound_from
    )


def record_disabled(declared: DeclaredSchedule, entry: ScheduleState) -> ScheduleState:
    """Return the ledger entry of a disabled schedule.

    Each save of a disabled row changes the entry, so that it is not mistaken later for the save that enabled the row.
    """
    if declared.row is not None:
        entry = replace(entry, row=declared.row, settled=max(entry.settled, declared.row.saved_at))
    return entry.disabled()


def with_last_run(declared: DeclaredSchedule, entry: ScheduleState) -> DeclaredSchedule:
    """Return a schedule whose interval counts from the last run in its ledger entry."""
    if declared.slots is None or entry.last_run is None or not is_counted_from_last_run(declared.slots):
        return declared
    return dataclasses.replace(declared, slots=count_from(declared.slots, entry.last_run))


def _find_last_run(declared: DeclaredSchedule, entry: ScheduleState, now: float) -> float | None:
    """Return the time that Celery would count from. None keeps the times that Celeriac 0.4 has used."""
    row = declared.row
    if row is None:
        if entry.text == OFF:
            return now if entry.sent else declared.stock_run or declared.since or now
        return entry.last_run or entry.sent_at or entry.settled
    is_first_row = entry.text != OFF and entry.row is None
    if is_first_row and row.last_run_at is None and row.starts_at is None:
        return entry.last_run  # Only the ledger knows the schedule's past.
    recorded = _find_recorded_run(declared, row, entry, now)
    times = declared.slots and without_date_range(declared.slots)
    if row.starts_at is None or not isinstance(times, ElapsedTimes):
        return recorded or row.saved_at
    # It is due at its start time, unless it has run less than an interval before.
    every_s = times.every.total_seconds()
    return max(row.starts_at - every_s, recorded or row.saved_at - every_s)


def _find_recorded_run(
    declared: DeclaredSchedule, row: RowState, entry: ScheduleState, now: float
) -> float | None:
    """Return a row's `last_run_at`, corrected by what the ledger knows."""
    recorded, sent_at = row.last_run_at, entry.sent_at
    if recorded is None or sent_at is None or _is_other_row(row, entry):
        return recorded
    if declared.is_single and entry.text == OFF and abs(recorded - sent_at) < SAME_RUN_S:
        return None  # Celery clears it when it disables a one-off row.
    if row.is_written_by_beat:
        # A write can have been lost, or come from a fast clock.
        return min(max(recorded, sent_at), now)
    return max(recorded, sent_at) if now - sent_at < _STALE_SAVE_S else recorded


def _is_other_row(row: RowState | None, entry: ScheduleState) -> bool:
    """Return whether the row has been deleted and created again."""
    return row is not None and entry.row is not None and row.pk != entry.row.pk


def _find_settled(
    declared: DeclaredSchedule, entry: ScheduleState, last_run: float | None, now: float, deadline_s: float
) -> float:
    """Return the time up to which the occurrences of a new or changed schedule are not sent."""
    times, row = declared.slots, declared.row
    assert times is not None
    is_retimed = entry.text != times.text or _is_other_row(row, entry)
    if isinstance(without_date_range(times), OneOffTime):
        # Celery sends it however long ago its time has passed.
        return 0.0 if is_retimed else entry.settled
    if last_run is None:
        last_run = entry.sent_at or entry.settled
    if not is_retimed:
        is_same_run = entry.last_run is None or abs(last_run - entry.last_run) < SAME_RUN_S
        is_skipped = entry.settled > max(now, entry.last_run or 0.0)
        return entry.settled if is_same_run or is_skipped else last_run
    is_new = (entry.written_at == 0 and entry.text == OFF) or _is_other_row(row, entry)
    if is_new or is_counted_from_last_run(times) or isinstance(times, ConditionalTimes):
        return last_run
    # Celery would send a crontab for a time that had passed when it was changed.
    return max(last_run, _find_change_time(row, entry, now, deadline_s))


def _find_change_time(row: RowState | None, entry: ScheduleState, now: float, deadline_s: float) -> float:
    """Return when a schedule was enabled or got its new times."""
    if row is not None and not row.is_written_by_beat and row.saved_at > entry.written_at:
        return row.saved_at
    if row is not None and entry.text == OFF:
        return now  # `QuerySet.update()` has enabled it, which records no time.
    # A deploy must not lose a time that passes while beat is starting.
    return now - deadline_s


def last_missed_own_occurrence(
    times: ScheduleTimes, settled: float, now: float, cron_deadline_s: float | None
) -> float | None:
    """Return the latest due occurrence that is not sent, or None. Celery sends one call, however many are due."""
    newest = times.latest_occurrence_in_range(now, settled)
    if newest is None:
        return None
    is_cron = isinstance(without_date_range(times), CronTimes)
    if cron_deadline_s is not None and is_cron and now - newest > cron_deadline_s:
        return newest
    return times.latest_occurrence_in_range(newest - 0.001, settled)


def read_last_runs(filename: str) -> dict[str, float]:
    """Return the last runs in the file of a `PersistentScheduler` that has run recently. The file is not changed."""
    paths = (Path(filename + suffix) for suffix in PersistentScheduler.known_suffixes)
    changed_at = max((path.stat().st_mtime for path in paths if path.is_file()), default=0.0)
    if time.time() - changed_at > _SCHEDULE_FILE_MAX_AGE_S:
        return {}
    # Celery also starts again if its file is damaged.
    with suppress(Exception), dbm.open(filename, "r") as store:
        entries = pickle.loads(store[b"entries"])  # noqa: S301 - the application's own beat has written it
        return {name: maybe_make_aware(entry.last_run_at).timestamp() for name, entry in entries.items()}
    return {}
