"""Compares the next call of each schedule under Celery's scheduler and under Celeriac's. Nothing is sent or saved."""

import json
import time
from dataclasses import replace
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from celery import Celery
from celery.beat import ScheduleEntry
from celery.schedules import crontab

from celeriac.onboarding.adopting.schedule_comparison import ScheduleComparison
from celeriac.schedule.dispatch import apply_changes, find_last_missed
from celeriac.schedule.ledger import OFF, ScheduleState
from celeriac.schedule.own import read_last_runs, with_last_run
from celeriac.schedule.planned import CustomScheduleTimes
from celeriac.schedule.reading import ScheduleReader
from celeriac.schedule.selection import other_scheduler, uses_database_scheduler
from celeriac.schedule.slots import DeclaredSchedule

#: The two schedulers read the clock at different moments, and round solar times differently.
_TOLERANCE_S = 5.0
_ROWS = "the rows of django-celery-beat"
_UNSENT = "not sent"


class _Call(NamedTuple):
    at: float
    content: tuple[Any, ...]

    def describe(self) -> str:
        task, _, options, _ = self.content
        text = f"{task} at {datetime.fromtimestamp(self.at, UTC):%Y-%m-%d %H:%M:%S} UTC"
        if options:
            text += f" with {', '.join(sorted(options))}"
        return text


def compare_next_calls(app: Celery, *, may_connect: bool) -> ScheduleComparison:
    """Compare the schedules of an adopted app, whose `beat_scheduler` is still the one that it has used."""
    result = ScheduleComparison()
    if (other := other_scheduler(app)) is not None:
        result.not_compared.append(f"the schedules, which {other} keeps sending")
        return result
    reader, rows = ScheduleReader(app), {}
    if reader.tables is not None:
        errors: tuple[type[Exception], ...] = (*reader.tables.errors, ConnectionError, FileNotFoundError)
        try:
            rows = _read_rows(may_connect=may_connect)
        except errors as error:
            result.not_compared.append(f"{_ROWS}: {str(error).strip().splitlines()[0]}")
            reader.tables = None
    last_runs = read_last_runs(str(app.conf.beat_schedule_filename))
    for found in reader.read():
        declared = replace(found, stock_run=last_runs.get(found.name) if found.row is None else None)
        if isinstance(declared.slots, CustomScheduleTimes):
            result.not_compared.append(f'schedule "{declared.name}", whose own code decides when it is due')
        elif declared.is_own and declared.task != "celery.backend_cleanup":
            stock = _find_stock_call(app, declared, rows.get(declared.name))
            ours = _find_next_call(app, declared)
            result.count += 1
            if not _is_same_call(stock, ours):
                before, after = (call.describe() if call else _UNSENT for call in (stock, ours))
                result.differences.append((declared.name, before, after))
    return result


def _read_rows(*, may_connect: bool) -> dict[str, object]:
    rows = import_module("django_celery_beat.models").PeriodicTask.objects.all()
    connection = import_module("django.db").connections[rows.db]
    if connection.vendor == "sqlite":
        # Connecting would create the file.
        if not Path(connection.settings_dict["NAME"]).is_file():
            raise FileNotFoundError("the database does not exist")
    elif not may_connect:
        raise ConnectionRefusedError("pass --allow-connections to read them")
    return {row.name: row for row in rows.select_related("interval", "crontab", "solar", "clocked")}


def _find_stock_call(app: Celery, declared: DeclaredSchedule, row: Any) -> _Call | None:
    """Return the next call of Celery's scheduler, if it has one."""
    now, expires_at = time.time(), None
    if row is not None and uses_database_scheduler(app):
        row.save = lambda: None  # Its entry disables an invalid or finished row.
        try:
            entry = import_module("django_celery_beat.schedulers").ModelEntry(row, app=app)
        except ValueError, TypeError, AttributeError:
            return None
        expires_at = row.expires and row.expires.timestamp()
    elif declared.name in app.conf.beat_schedule:
        last_run_at = datetime.fromtimestamp(declared.stock_run or declared.since or now, app.timezone)
        fields = {**app.conf.beat_schedule[declared.name], "name": declared.name, "last_run_at": last_run_at}
        entry, row = ScheduleEntry(**fields, app=app), None
    else:
        return None
    is_due, wait_s = entry.is_due()
    if row is not None and not is_due and not isinstance(entry.schedule, crontab):
        # Before a row's start time, the answer is only when to ask again.
        is_due_then, then_s = entry.schedule.is_due(entry.last_run_at)
        wait_s = max(wait_s, 0 if is_due_then else then_s)
    at = now if is_due else now + wait_s
    if (row is not None and not row.enabled) or (expires_at and at >= expires_at):
        return None
    return _Call(at, _content_of(entry))


def _find_next_call(app: Celery, declared: DeclaredSchedule) -> _Call | None:
    now = time.time()
    entry = apply_changes(declared, ScheduleState(text=OFF, settled=0.0), now, 0.0)
    declared = with_last_run(declared, entry)
    if declared.slots is None:
        return None
    at = declared.slots.next_occurrence_after(
        find_last_missed(app, declared, entry, now, 0.0) or entry.settled
    )
    return None if at is None else _Call(max(at, now), _content_of(declared))


def _content_of(schedule: Any) -> tuple[object, ...]:
    options = dict(schedule.options)
    headers = {key: value for key, value in options.pop("headers", {}).items() if key != "periodic_task_name"}
    # A row has a list where its entry in the code may have a tuple.
    arguments = json.dumps([list(schedule.args or ()), dict(schedule.kwargs)], default=str, skipkeys=True)
    return schedule.task, arguments, options, headers


def _is_same_call(stock: _Call | None, ours: _Call | None) -> bool:
    if stock is None or ours is None:
        return stock is ours
    return stock.content == ours.content and abs(stock.at - ours.at) < _TOLERANCE_S
