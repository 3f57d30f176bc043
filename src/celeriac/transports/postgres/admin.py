"""Read-only inspection of the PostgreSQL broker. It never creates the tables."""

from collections.abc import Collection, Sequence

lazy from psycopg.rows import TupleRow

from celeriac.pending.search_limits import PAGE_BYTES
from celeriac.transports.admin import (
    ConsumerState,
    MessageLocation,
    QueueState,
)
from celeriac.transports.postgres.counting import count_queues
from celeriac.transports.postgres.database import SLOW_TIMEOUT_S, BrokerDatabase
from celeriac.transports.postgres.rows import escape_text_for_postgres
from celeriac.transports.postgres.schema import NOW
from celeriac.transports.sql import IDS_PER_STATEMENT, MAX_POSITION, MESSAGES_PER_STATEMENT, SqlAdmin

_CONSUMERS = f"""
SELECT c.id, c.name, c.host, c.pid, c.queues, held.total, held.running, c.expires < {NOW}
FROM {{schema}}.celeriac_consumers AS c, LATERAL (
    SELECT count(*) AS total, count(*) FILTER (WHERE m.id = ANY(c.running)) AS running
    FROM {{schema}}.celeriac_messages AS m WHERE m.owner = c.id
) AS held ORDER BY c.name, c.id
"""
_HAS_MESSAGES = """
(SELECT 1 FROM {schema}.celeriac_messages WHERE queue = %(queue)s AND owner IS NULL AND due IS NULL
    ORDER BY lane, txid, id LIMIT 1)
UNION ALL (SELECT 1 FROM {schema}.celeriac_messages WHERE queue = %(queue)s AND due IS NOT NULL ORDER BY due LIMIT 1)
UNION ALL (SELECT 1 FROM {schema}.celeriac_messages WHERE queue = %(queue)s AND owner IS NOT NULL
    ORDER BY owner LIMIT 1)
"""
_LOCATE = """
WITH waiting AS NOT MATERIALIZED (SELECT * FROM {schema}.celeriac_messages WHERE owner IS NULL AND due IS NULL)
SELECT m.queue, m.task, m.owner, m.due, m.sent, m.deliveries,
    (SELECT envelope FROM {schema}.celeriac_payloads WHERE id = m.id),
    (SELECT m.id = ANY(running) FROM {schema}.celeriac_consumers WHERE id = m.owner),
    CASE WHEN m.owner IS NULL AND m.due IS NULL THEN (SELECT count(*) FROM (
        SELECT FROM waiting WHERE queue = m.queue AND lane > m.lane
        UNION ALL SELECT FROM waiting
            WHERE mod(m.lane, 3) <> 2 AND queue = m.queue AND lane = m.lane AND (txid, id) < (m.txid, m.id)
        UNION ALL SELECT FROM waiting WHERE mod(m.lane, 3) = 2 AND queue = m.queue AND lane = m.lane AND id < m.id
        LIMIT %s
    ) AS ahead) END
FROM {schema}.celeriac_messages AS m WHERE m.id = %s
"""
_MEASURE_PAGE = """
SELECT count(*), sum(size), max(id) FROM (
    SELECT id, size, sum(size) OVER (ORDER BY id) - size AS bytes_before
    FROM (SELECT id, size FROM {schema}.celeriac_messages WHERE id > %s ORDER BY id LIMIT %s) AS following
) AS summed WHERE bytes_before < %s
"""
_SEARCH_PAGE = """
SELECT envelope, body FROM {schema}.celeriac_payloads
WHERE id > %(after_id)s AND id <= %(last_id)s AND (position(%(text)b IN body) > 0 OR position(%(text)b IN envelope) > 0)
ORDER BY id
"""


class PostgresAdmin(SqlAdmin):
    """The `BrokerAdmin` for PostgreSQL. A database without the broker's tables is reported as an empty broker."""

    def __init__(self, database: BrokerDatabase) -> None:
        self._database = database

    def queues(self, only: Collection[str] | None = None) -> list[QueueState]:
        """Return the state of all queues, including Celery's internal ones, or of those in `only`."""
        return count_queues(self._database, only)

    def consumers(self) -> list[ConsumerState]:
        """Return the consumers that hold a lease, including dead ones that have not been reaped."""
        rows = self._database.execute_if_tables_exist(_CONSUMERS)
        return [
            ConsumerState(
                id=str(number),
                name=name,
                host=host,
                pid=pid,
                queues=tuple(sorted(queues)),
                unacked=unacked,
                running=running,
                is_expired=is_expired,
            )
            for number, name, host, pid, queues, unacked, running, is_expired in rows
        ]

    def _has_messages(self, queue: str) -> bool:
        return bool(self._database.execute_if_tables_exist(_HAS_MESSAGES, {"queue": queue}))

    def _compare_ids(self, task_id: str, queue: str | None, selection: str) -> Sequence[TupleRow]:
        rows = self._database.execute_if_tables_exist(
            "SELECT max(id) FILTER (WHERE task_id = %s AND queue = coalesce(%s, queue)), count(*), min(id) FROM"
            f" (SELECT id, task_id, queue FROM {{schema}}.celeriac_messages WHERE {selection} LIMIT %s) AS page",
            (escape_text_for_postgres(task_id), queue, IDS_PER_STATEMENT),
        )
        return rows[0] if rows else (None, 0, 0)

    def _locate(self, row_id: int, task_id: str) -> MessageLocation | None:
        rows = self._database.execute_if_tables_exist(_LOCATE, (MAX_POSITION, row_id))
        if not rows:
            return None
        _, _, owner, *_, is_running, ahead = rows[0]
        holders = [] if owner is None else [found for found in self.consumers() if found.id == str(owner)]
        return self._to_location(
            rows[0], is_running=is_running, ahead=ahead, consumer=next(iter(holders), None)
        )

    def _measure_page(self, after_id: int) -> Sequence[int]:
        rows = self._database.execute_if_tables_exist(
            _MEASURE_PAGE, (after_id, MESSAGES_PER_STATEMENT, 2 * PAGE_BYTES)
        )
        return rows[0] if rows else (0, 0, 0)

    def _search_page(self, text: str, after_id: int, last_id: int) -> list[TupleRow]:
        values = {"text": text.encode("utf-8", "surrogatepass"), "after_id": after_id, "last_id": last_id}
        return self._database.execute_if_tables_exist(_SEARCH_PAGE, values, timeout_s=SLOW_TIMEOUT_S)

    def close(self) -> None:
        self._database.close()
