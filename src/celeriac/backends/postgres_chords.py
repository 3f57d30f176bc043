"""Chord state on PostgreSQL, where each statement costs a round trip and each commit a disk sync."""

from typing import Any

from kombu.utils.encoding import str_to_bytes

from celeriac.backends.chords import ChordAction, HeaderTaskOutcome
from celeriac.backends.postgres_database import PostgresDatabase, build_results_statement
from celeriac.backends.sql_chords import SqlChordStore
from celeriac.backends.sql_tables import (
    escape_id_for_database,
    unexpired_condition,
    written_by_later_attempt_condition,
)


class PostgresChordStore(SqlChordStore):
    """Counts most header tasks, and stores their results, with one statement.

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
