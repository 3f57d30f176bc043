"""Results in a PostgreSQL database: `postgresql://user:password@host/database`.

This backend has its own tables. It does not read the results of Celery's `db+postgresql://` backend.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any, override

from kombu.utils.encoding import str_to_bytes
lazy from celery import Celery

from celeriac.backends.buffer import BUFFER, JointWrite, PendingResultWrite
from celeriac.backends.chords import ChordAction, HeaderTaskOutcome
from celeriac.backends.postgres_database import PostgresDatabase, build_results_statement
from celeriac.backends.postgres_notifier import get_notifier
from celeriac.backends.sql import SqlBackend
from celeriac.backends.sql_chords import SqlChordStore
from celeriac.backends.sql_tables import (
    escape_id_for_database,
    unexpired_condition,
    written_by_later_attempt_condition,
)
from celeriac.backends.waiting import ResultChangeSubscription
from celeriac.internals.python import cached_property


class PostgresBackend(SqlBackend):
    """Stores results, groups and chords in PostgreSQL. Expiry uses the server's clock."""

    stores_result_with_part = True

    def __init__(self, app: Celery, url: str | None = None, **kwargs: Any) -> None:
        # Celery creates a backend for each thread. All of them share the connections.
        self._notifier = get_notifier(url or "")
        database = self._notifier.database
        super().__init__(app, url, database, database.at, **kwargs)

    @cached_property
    def chords(self) -> SqlChordStore:
        """The chord store."""
        return PostgresChordStore(
            self._notifier.database,
            self.decode_result,
            keep_s=self.keep_idle_chords_s,
            keep_fired_s=self.keep_fired_s,
        )

    def can_defer_writes_to(self, pool: object) -> bool:
        """Return whether results are being buffered for this pool's database, so that both share any outage."""
        return BUFFER.has_room and pool is self._notifier.database.pool

    def write_with_outcome(
        self, write: Callable[[Any, Sequence[PendingResultWrite]], bool], entry: object
    ) -> None:
        """Call `write` soon, and before the running task's message is acknowledged.

        It receives this backend and the buffered results, and returns whether `store_with_query` has stored them.
        Otherwise, they are stored after it. It is repeated for as long as it raises `ResultsUnavailable`.
        `entry` describes it in the journal of the buffer.
        """
        BUFFER.defer_write(JointWrite(self, write), entry)

    def store_with_query(
        self, outcomes: Sequence[PendingResultWrite], query: str, *parameters: str | bytes
    ) -> None:
        """Store the outcomes of distinct tasks, and run a query of the broker, with one commit."""
        self._report_refused(self._notifier.database.store_with_query(outcomes, query, *parameters))

    @override
    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL for a worker's banner. Celery's own method cannot parse one with several hosts."""
        return str(self.url) if include_password else self._notifier.database.at

    def subscribe_to_results(
        self, task_ids: Iterable[str]
    ) -> AbstractContextManager[ResultChangeSubscription]:
        """Subscribe to notifications for these tasks."""
        return self._notifier.subscribe_to_tasks(task_ids)

    def notify_on_change(
        self, task_id: str, callback: Callable[[], None]
    ) -> AbstractContextManager[ResultChangeSubscription]:
        """Call `callback` from the listening thread whenever the task's result may have changed."""
        return self._notifier.subscribe_to_tasks([task_id], callback)


class PostgresChordStore(SqlChordStore):
    """Counts most header tasks, and stores their results, with one statement, which saves round trips and syncs.

    That statement applies only to the first success of a task that does not complete its chord. Otherwise it changes
    nothing, and the transaction of `SqlChordStore` decides.
    """

    _database: PostgresDatabase

    def __init__(self, database: PostgresDatabase, *args: Any, **kwargs: Any) -> None:
        super().__init__(database, *args, **kwargs)
        sql = database.dialect
        is_late = written_by_later_attempt_condition(
            sql, "i.line", "i.generation", "i.retries", "i.deliveries"
        )
        # After waiting for the row's lock, PostgreSQL checks the condition again, on the latest counts.
        count_part = f"""
        chord AS (
            SELECT group_id FROM {self._chords}
            WHERE group_id = $3 AND state = 'open' AND (size IS NULL OR arrived + 1 < size + added) FOR UPDATE
        ), part AS (
            INSERT INTO {self._parts} (group_id, task_id, position, failed, payload)
            SELECT group_id, i.task_id, CAST($4 AS bigint), false, CAST($5 AS bytea) FROM chord, incoming AS i
            WHERE NOT EXISTS (
                SELECT FROM {sql.prefix}results AS r WHERE r.task_id = i.task_id AND {unexpired_condition(sql)}
                    AND (r.state = 'SUCCESS' OR {is_late}) OFFSET 0
            )
            ON CONFLICT DO NOTHING RETURNING 1
        ), counted AS (
            UPDATE {self._chords} SET arrived = arrived + 1,
                expires_at = clock_timestamp() + CAST(nullif($6, '') AS float8) * interval '1 second'
            WHERE group_id = $3 AND EXISTS (SELECT FROM part)
        ),"""
        self._count_statement = build_results_statement(sql, count_part, "EXISTS (SELECT FROM part)")

    def record_header_task_outcome(self, part: HeaderTaskOutcome) -> ChordAction:
        if part.result is not None and not part.failed:
            values = (
                escape_id_for_database(part.group_id),
                str(part.position),
                str_to_bytes(part.payload),
                "" if self._keep_s is None else str(self._keep_s),
            )
            if not self._database.write_with(self._count_statement, [part.result], *values):
                return ChordAction.STORED
        return super().record_header_task_outcome(part)
