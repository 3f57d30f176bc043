"""Recent activity in short intervals, by task, queue, worker and release.

Each event is added to three rows: that of its task, that of its worker, and that of the pair. The pairs are the most
numerous, so they are kept for only five minutes. Like the statistics, the table has no Alembic revision.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import msgspec
from sqlalchemy import (
    BigInteger,
    Column,
    Connection,
    Float,
    Integer,
    MetaData,
    String,
    Table,
    delete,
    inspect,
    or_,
    select,
    text,
)
from sqlalchemy.exc import ProgrammingError

from celeriac.records.database import RecordsDatabase
from celeriac.records.run import EventDetail, Run, RunEvent, RunRecord
from celeriac.records.stats import StatsPeriod, new_events, outcome_at

FINE, COARSE, PAIRS = StatsPeriod(10, 90), StatsPeriod(60, 180), StatsPeriod(20, 15)
_SHORTEST_S = 0.001
_NAME_CHARS = 200
_NO_DETAIL = EventDetail()


class Activity(msgspec.Struct, gc=False):
    """Sums over the events of one interval.

    Attributes:
        sent: The calls that were sent in the interval. A call is known only once a worker has received it.
        first_failures: The calls whose first attempt failed.
        crashed: The messages that were received again after a crash.
        timed, run_s, run_log, run_log_squares: The number of run times, and the sums of the times, of their logarithms
            and of the squares of those. The fields for wait times are alike.
        error: The class of a recent exception.
    """

    sent: int = 0
    started: int = 0
    succeeded: int = 0
    failed: int = 0
    retried: int = 0
    first_failures: int = 0
    expired: int = 0
    crashed: int = 0
    timed: int = 0
    run_s: float = 0.0
    run_log: float = 0.0
    run_log_squares: float = 0.0
    waited: int = 0
    wait_s: float = 0.0
    wait_log: float = 0.0
    wait_log_squares: float = 0.0
    cpu_s: float = 0.0
    cpu_wait_s: float = 0.0
    error: str = ""

    @property
    def attempts(self) -> int:
        """The number of attempts that have ended."""
        return self.succeeded + self.failed + self.retried

    @classmethod
    def total(cls, parts: Iterable[Activity]) -> Activity:
        """Add up activities. The result has the last error among them."""
        *columns, errors = zip(*map(msgspec.structs.astuple, (cls(), *parts)), strict=True)
        values: list[Any] = [*map(sum, columns), next(filter(None, reversed(errors)), "")]
        return cls(*values)

    def add_times(self, run_s: float | None, wait_s: float | None) -> None:
        """Add the run time and the wait time of an attempt."""
        if run_s is not None:
            log = math.log(max(run_s, _SHORTEST_S))
            self.timed += 1
            self.run_s += run_s
            self.run_log += log
            self.run_log_squares += log * log
        if wait_s is not None:
            log = math.log(max(wait_s, _SHORTEST_S))
            self.waited += 1
            self.wait_s += wait_s
            self.wait_log += log
            self.wait_log_squares += log * log


class ActivityRow(NamedTuple):
    """The activity in the interval that starts at `at`. An empty task or worker stands for all of them."""

    interval_s: int
    at: int
    task: str
    queue: str
    worker: str
    release: str
    activity: Activity


_KEYS, _SUMS = ActivityRow._fields[:-1], Activity.__struct_fields__[:-1]
task_activity = Table(
    "task_activity",
    MetaData(),
    Column("interval_s", Integer, primary_key=True),
    Column("at", BigInteger, primary_key=True),
    *(Column(name, String(_NAME_CHARS), primary_key=True) for name in _KEYS[2:]),
    *(
        Column(field.name, BigInteger if field.type is int else Float, nullable=False)
        for field in msgspec.structs.fields(Activity)[:-1]
    ),
    Column("error", String(_NAME_CHARS), nullable=False),
)
_COLUMNS = task_activity.c.keys()
_ADD = text(
    f"INSERT INTO task_activity ({', '.join(_COLUMNS)}) VALUES (:{', :'.join(_COLUMNS)})"  # noqa: S608 - constant names
    f" ON CONFLICT ({', '.join(_KEYS)}) DO UPDATE SET"
    f" {', '.join(f'{name} = task_activity.{name} + excluded.{name}' for name in _SUMS)},"
    " error = COALESCE(NULLIF(excluded.error, ''), task_activity.error)"
)


class ActivityStore(RecordsDatabase):
    """The recent activity in a records database."""

    def everything(self) -> list[ActivityRow]:
        """Return the rows of all tasks, workers and pairs, each time in the finest intervals that are kept."""
        now, columns = self._clock.wall(), task_activity.c
        border = math.ceil(FINE.interval_start_times(now)[0] / COARSE.interval_s) * COARSE.interval_s
        return self._read(
            or_(
                _within(COARSE, now) & (columns.at < border),
                _within(FINE, now) & (columns.at >= border),
                _within(PAIRS, now),
            )
        )

    def series(
        self, period: StatsPeriod, task: str = "", worker: str = "", queue: str = ""
    ) -> list[ActivityRow]:
        """Return the rows of a worker, of a task or of all tasks, in the intervals of `FINE` or `COARSE`."""
        condition = _within(period, self._clock.wall()) & (task_activity.c.worker == worker[:_NAME_CHARS])
        for name, value in (("task", task), ("queue", queue)):
            if value:
                condition &= task_activity.c[name] == value[:_NAME_CHARS]
        return self._read(condition)

    def _read(self, condition: Any) -> list[ActivityRow]:
        with self._read_connection() as connection:
            if not inspect(connection).has_table(task_activity.name):
                return []
            rows = connection.execute(select(task_activity).where(condition).order_by(task_activity.c.at))
            return [ActivityRow._make((*row[: len(_KEYS)], Activity(*row[len(_KEYS) :]))) for row in rows]


def group_by[T, K](rows: Iterable[T], key: Callable[[T], K]) -> defaultdict[K, list[T]]:
    """Group rows by a key."""
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return groups


def _within(period: StatsPeriod, now: float) -> Any:
    return (task_activity.c.interval_s == period.interval_s) & (
        task_activity.c.at >= period.interval_start_times(now)[0]
    )


def maintain_activity_table(connection: Connection, now: float) -> bool:
    """Create the table if it is missing, and delete its expired rows. Return False if the database user may not."""
    columns = task_activity.c
    is_expired = or_(
        *(
            (columns.interval_s == period.interval_s) & (columns.at < period.interval_start_times(now)[0])
            for period in (FINE, COARSE, PAIRS)
        )
    )
    try:
        with connection.begin_nested():
            task_activity.create(connection, checkfirst=True)
            connection.execute(delete(task_activity).where(is_expired))
    except ProgrammingError:  # The history must still be stored. The doctor reports that its detector is off.
        return False
    return True


def add_activity(
    connection: Connection, records: Iterable[RunRecord], before: Mapping[str, Run], now: float
) -> None:
    """Add the events that are new since the runs were last stored. See `add_attempts_to_stats` for the arguments."""
    fresh: defaultdict[tuple[int, str, str, str, str], Activity] = defaultdict(Activity)
    step_s = FINE.interval_s
    for record in records:
        run, stored = record.run, before.get(record.run.task_id)
        task, queue = run.description.task, run.description.queue or ""
        if not task:
            continue
        if stored is None:
            sent_at = min(run.history[0].sent_at or run.history[0].at, now)
            fresh[int(sent_at // step_s) * step_s, task, queue, "", ""].sent += 1
        for position, event in new_events(run, stored):
            # A worker's clock may be ahead.
            at, release = int(min(event.at, now) // step_s) * step_s, (event.detail or _NO_DETAIL).release
            _count_event(fresh[at, task, queue, event.worker or "", release or ""], record, position, event)
    rows: defaultdict[tuple[object, ...], list[Activity]] = defaultdict(list)
    for (at, *names), activity in fresh.items():
        task, queue, worker, release = (name[:_NAME_CHARS] for name in names)
        keys = [(period, task, queue, "", release) for period in (FINE, COARSE)]
        if worker:
            keys += [
                (FINE, "", "", worker, ""),
                (COARSE, "", "", worker, ""),
                (PAIRS, task, queue, worker, ""),
            ]
        for period, *key in keys:
            if at >= period.interval_start_times(now)[0]:
                rows[period.interval_s, at - at % period.interval_s, *key].append(activity)
    if rows:
        values = ((*key, *msgspec.structs.astuple(Activity.total(parts))) for key, parts in rows.items())
        connection.execute(_ADD, [dict(zip(_COLUMNS, row, strict=True)) for row in values])


def _count_event(activity: Activity, record: RunRecord, position: int, event: RunEvent) -> None:
    state, detail = event.state, event.detail or _NO_DETAIL
    if state == "running":
        activity.started += 1
    elif state == "received":
        activity.crashed += detail.crashes > 0
    elif state == "expired":
        activity.expired += 1
    elif state in ("succeeded", "failed", "retrying"):
        outcome = outcome_at(record, position)
        activity.add_times(outcome.run_s, outcome.wait_s)
        activity.cpu_s += detail.cpu_s or 0.0
        activity.cpu_wait_s += detail.cpu_wait_s or 0.0
        if state == "succeeded":
            activity.succeeded += 1
            return
        activity.failed += state == "failed"
        activity.retried += state == "retrying"
        activity.first_failures += (event.attempt or 1) == 1
        raised = record.run.mishap and record.run.mishap.exception_name
        error = detail.retried_on if state == "retrying" else raised
        activity.error = (error or activity.error)[:_NAME_CHARS]
