"""Task statistics and queue depths, aggregated into time intervals.

The tables have no Alembic revision, because earlier releases reject a revision that they do not know. The recorder
creates them on its first write, and readers treat a missing table as empty.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import batched
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace
from sqlalchemy import (
    BigInteger,
    Column,
    Connection,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    Text,
    bindparam,
    delete,
    func,
    select,
    text,
)

from celeriac.connections.sql import insert_function_for_dialect
from celeriac.records.database import RecordsDatabase
from celeriac.records.run import (
    EventDetail,
    Run,
    RunEvent,
    RunOutcome,
    RunRecord,
    compute_run_outcome,
    ended_attempts,
)
from celeriac.records.schema import runs
from celeriac.records.tally import AttemptMeasurements, AttemptTotals


class StatsPeriod(NamedTuple):
    """A time range that ends now, divided into intervals. Rows are retained for as long as the range."""

    interval_s: int
    intervals: int

    def interval_start_times(self, now: float) -> range:
        """Return the start of each interval in epoch seconds. The last interval is still in progress."""
        last = int(now // self.interval_s) * self.interval_s
        return range(last - (self.intervals - 1) * self.interval_s, last + 1, self.interval_s)


PERIODS = {"hour": StatsPeriod(60, 60), "day": StatsPeriod(900, 96), "week": StatsPeriod(3600, 168)}
#: Daily rows are not charted. They make the totals of a week quick to read.
STORED_PERIODS = (*PERIODS.values(), StatsPeriod(86400, 8))
#: The task name of the rows that total a queue, which keep charts fast however many tasks there are.
_ALL_TASKS = ""
_UNKNOWN_TASK = "(unknown)"
_ATTEMPT_END_STATES = frozenset({"succeeded", "failed", "retrying"})

_metadata = MetaData()
task_stats = Table(
    "task_stats",
    _metadata,
    Column("interval_s", Integer, primary_key=True),
    Column("at", BigInteger, primary_key=True),
    Column("task", String(512), primary_key=True),
    Column("queue", String(512), primary_key=True),
    Column("tally", Text, nullable=False),
    Index("task_stats_by_task", "interval_s", "task", "at"),
)
queue_depths = Table(
    "queue_depths",
    _metadata,
    Column("interval_s", Integer, primary_key=True),
    Column("at", BigInteger, primary_key=True),
    Column("queue", String(512), primary_key=True),
    Column("depth", BigInteger, nullable=False),
)
_DEPTHS_PER_STATEMENT = 1000
_decode = msgspec.json.Decoder(AttemptTotals).decode
# The recorder runs these several times a second, and building a statement takes longer than running it.
_READ_TALLIES = select(task_stats).where(
    task_stats.c.interval_s == bindparam("interval_s"),
    task_stats.c.at == bindparam("at"),
    task_stats.c.task.in_(bindparam("tasks", expanding=True)),
)
_WRITE_TALLY = text(
    "INSERT INTO task_stats (interval_s, at, task, queue, tally) VALUES (:interval_s, :at, :task, :queue, :tally)"
    " ON CONFLICT (interval_s, at, task, queue) DO UPDATE SET tally = excluded.tally"
)


class StatsRow(NamedTuple):
    """The attempts of one task on one queue that ended in the interval starting at `at`."""

    at: int
    task: str
    queue: str
    tally: AttemptTotals


class AttemptTiming(NamedTuple):
    """When the last attempt of a run started, how long it had waited, and how long it ran."""

    task: str | None
    queue: str | None
    started_at: float
    wait_s: float | None
    run_s: float


class StatsStore(RecordsDatabase):
    """The statistics in a records database."""

    def stats_by_task(
        self, period: StatsPeriod, *, task: str | None = None, queue: str | None = None
    ) -> list[StatsRow]:
        """Return the rows of one task, or of all tasks."""
        return self._read_stats_rows(
            period, task_stats.c.task == task if task else task_stats.c.task != _ALL_TASKS, queue
        )

    def totals_by_task(
        self, period: StatsPeriod, *, task: str | None = None, queue: str | None = None
    ) -> list[StatsRow]:
        """Return the same totals as `stats_by_task` in fewer rows, by using longer intervals where possible."""
        longer = STORED_PERIODS[STORED_PERIODS.index(period) + 1]
        first_whole = (
            -(-period.interval_start_times(self._clock.wall())[0] // longer.interval_s) * longer.interval_s
        )
        of_tasks = task_stats.c.task == task if task else task_stats.c.task != _ALL_TASKS
        return [
            *self._read_stats_rows(period, of_tasks & (task_stats.c.at < first_whole), queue),
            *self._read_stats_rows(longer, of_tasks & (task_stats.c.at >= first_whole), queue),
        ]

    def stats_by_queue(self, period: StatsPeriod, *, queue: str | None = None) -> list[StatsRow]:
        """Return the totals of one queue, or of each queue. Their task name is empty."""
        return self._read_stats_rows(period, task_stats.c.task == _ALL_TASKS, queue)

    def newest_attempt_timings(self, period: StatsPeriod, limit: int) -> list[AttemptTiming]:
        """Return the timings of the finished attempts among the `limit` most recently updated runs of a period.

        Cancelled runs are left out, as in the totals. Their run time shows how long they hung, not what they need.
        """
        since = period.interval_start_times(self._clock.wall())[0]
        columns = (runs.c[name] for name in AttemptTiming._fields)
        query = select(*columns).where(runs.c.seen_at >= since, runs.c.state != "revoked")
        with self._read_connection() as connection:
            rows = connection.execute(query.order_by(runs.c.seen_at.desc()).limit(limit))
            return [AttemptTiming(*row) for row in rows if row.started_at and row.run_s is not None]

    def peak_queue_depths(self, period: StatsPeriod, queues: Sequence[str] | None = None) -> dict[int, int]:
        """Return the highest number of ready tasks in each sampled interval, summed over the queues."""
        query = select(queue_depths.c.at, func.sum(queue_depths.c.depth)).where(
            *self._sql_conditions_for_period(queue_depths, period)
        )
        if queues is not None:
            query = query.where(queue_depths.c.queue.in_(queues))
        with self._read_connection() as connection:
            if not self._has_table(connection, queue_depths.name):
                return {}
            return {at: int(depth) for at, depth in connection.execute(query.group_by(queue_depths.c.at))}

    def record_queue_depths(self, depths: Mapping[str, int]) -> None:
        """Record the current number of ready tasks in each queue, and delete all expired statistics."""
        now = self._clock.wall()
        # One statement cannot write a row twice, so of names that are equal when shortened, the longest queue counts.
        depths = {queue[:512]: depths[queue] for queue in sorted(depths, key=depths.__getitem__)}
        rows = [
            {
                "interval_s": period.interval_s,
                "at": period.interval_start_times(now)[-1],
                "queue": queue,
                "depth": depth,
            }
            for period in PERIODS.values()
            for queue, depth in depths.items()
        ]
        with self._transaction_with_merge_lock() as connection:
            _metadata.create_all(connection)
            insert = insert_function_for_dialect(connection.dialect)(queue_depths)
            is_higher = insert.excluded.depth > queue_depths.c.depth
            upsert = insert.on_conflict_do_update(
                index_elements=list(queue_depths.primary_key),
                set_={"depth": insert.excluded.depth},
                where=is_higher,
            )
            for chunk in batched(rows, _DEPTHS_PER_STATEMENT):
                connection.execute(upsert.values(chunk))
            for table in (task_stats, queue_depths):
                for period in STORED_PERIODS:
                    is_expired = (table.c.interval_s == period.interval_s) & (
                        table.c.at < period.interval_start_times(now)[0]
                    )
                    connection.execute(delete(table).where(is_expired))

    def _read_stats_rows(self, period: StatsPeriod, condition: Any, queue: str | None) -> list[StatsRow]:
        query = select(*(task_stats.c[name] for name in StatsRow._fields))
        query = query.where(condition, *self._sql_conditions_for_period(task_stats, period))
        if queue is not None:
            query = query.where(task_stats.c.queue == queue)
        with self._read_connection() as connection:
            if not self._has_table(connection, task_stats.name):
                return []
            return [
                StatsRow(at, task, queue, _decode(tally))
                for at, task, queue, tally in connection.execute(query)
            ]

    def _sql_conditions_for_period(self, table: Table, period: StatsPeriod) -> tuple[Any, ...]:
        return table.c.interval_s == period.interval_s, table.c.at >= period.interval_start_times(
            self._clock.wall()
        )[0]


def create_stats_tables(connection: Connection) -> None:
    """Create the tables if they are missing.

    The caller must hold the lock of `RecordsDatabase._transaction_with_merge_lock`.
    """
    _metadata.create_all(connection)


def add_attempts_to_stats(
    connection: Connection, records: Iterable[RunRecord], before: Mapping[str, Run], now: float
) -> None:
    """Add the attempts that ended since the runs were last stored, in the transaction that stores them.

    Comparing with the stored history means that an event which two recorders receive is counted once.

    Args:
        connection: A transaction from `RecordsDatabase._transaction_with_merge_lock`.
        records: The updated runs.
        before: The previously stored runs by task id.
        now: The current time. Attempts that are too old for a period are not added to it.
    """
    finest_s = min(period.interval_s for period in PERIODS.values())
    fresh: defaultdict[tuple[int, str, str], AttemptTotals] = defaultdict(AttemptTotals)
    for record in records:
        run = record.run
        for at, attempt in _newly_finished_attempts(record, before.get(run.task_id)):
            # A worker's clock may be ahead.
            start = int(min(at, now) // finest_s) * finest_s
            fresh[start, run.description.task or _UNKNOWN_TASK, run.description.queue or ""].add(attempt)
    tallies: defaultdict[tuple[int, int, str, str], AttemptTotals] = defaultdict(AttemptTotals)
    for (at, task, queue), tally in fresh.items():
        for period in STORED_PERIODS:
            if at < period.interval_start_times(now)[0]:
                continue
            for name in (task, _ALL_TASKS):
                tallies[period.interval_s, at - at % period.interval_s, name, queue].merge(tally)
    for interval_s, at in {key[:2] for key in tallies}:
        tasks = {key[2] for key in tallies if key[:2] == (interval_s, at)}
        wanted = {"interval_s": interval_s, "at": at, "tasks": list(tasks)}
        for _, _, task, queue, encoded in connection.execute(_READ_TALLIES, wanted):
            key = (interval_s, at, task, queue)
            if key in tallies:
                tallies[key].merge(_decode(encoded))
    if tallies:
        connection.execute(
            _WRITE_TALLY,
            [
                dict(zip(task_stats.c.keys(), (*key, msgspec.json.encode(tally).decode()), strict=True))
                for key, tally in tallies.items()
            ],
        )


def _newly_finished_attempts(
    record: RunRecord, stored: Run | None
) -> Iterator[tuple[float, AttemptMeasurements]]:
    for position, event in new_events(record.run, stored):
        if event.state in _ATTEMPT_END_STATES:
            outcome = outcome_at(record, position)
            detail = event.detail or EventDetail()
            yield (
                event.at,
                AttemptMeasurements(
                    event.state,
                    outcome.run_s,
                    outcome.wait_s,
                    detail.cpu_s,
                    detail.cpu_wait_s,
                    detail.memory_bytes,
                    detail.retained_bytes,
                    detail.release,
                ),
            )
    if crashes := _find_crashes(record.run):
        # Either of two events can report a crash, so it is recognized by the start of its attempt.
        known = _find_crashes(stored) if stored else {}
        for started_at in crashes.keys() - known.keys():
            yield crashes[started_at], AttemptMeasurements("crashed")


def _find_crashes(run: Run) -> dict[float, float]:
    """Return the end of each attempt that was killed and delivered again, by its start."""
    if not any(event.detail and (event.detail.crashes or event.detail.cause) for event in run.history):
        return {}
    crashes = {}
    for start, end in ended_attempts(run.history):
        cause = (end.detail and end.detail.cause) or ""
        if end.state == "received" or (end.state == "returned" and cause.startswith(("crash", "time-limit"))):
            crashes[start.at] = end.at
    return crashes


def new_events(run: Run, stored: Run | None) -> Iterable[tuple[int, RunEvent]]:
    """Return the events of a run that its stored version lacks, each with its position, counted from 1."""
    if stored is None:
        return enumerate(run.history, 1)
    known = {(event.at, event.state) for event in stored.history}
    return [each for each in enumerate(run.history, 1) if (each[1].at, each[1].state) not in known]


def outcome_at(record: RunRecord, position: int) -> RunOutcome:
    """Return the state of a run after its first `position` events."""
    run = record.run
    return (
        record.outcome
        if position == len(run.history)
        else compute_run_outcome(replace(run, history=run.history[:position]))
    )
