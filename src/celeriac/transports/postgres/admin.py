"""Read-only inspection of the PostgreSQL broker. It never creates the tables."""

from __future__ import annotations

from collections.abc import Collection

from celeriac.transports.admin import (
    ConsumerState,
    DeferredMessageCount,
    MessageLocation,
    MessageMatch,
    QueueState,
)
from celeriac.transports.postgres.database import SLOW_TIMEOUT_S, BrokerDatabase
from celeriac.transports.postgres.rows import escape_text_for_postgres
from celeriac.transports.postgres.schema import NOW
from celeriac.transports.sql import SqlAdmin

#: One statement, so that a message that changes its state meanwhile is counted once.
_QUEUES = f"""
WITH clock AS MATERIALIZED (SELECT {NOW} AS moment), counts AS (
    SELECT queue AS name, count(*) FILTER (WHERE owner IS NULL AND due IS NULL) AS ready, count(due) AS delayed,
        count(*) FILTER (WHERE due <= (SELECT moment FROM clock)) AS due, count(owner) AS unacked,
        min(sent) FILTER (WHERE owner IS NULL AND due IS NULL) AS oldest
    FROM {{schema}}.celeriac_messages WHERE %(only)s::text[] IS NULL OR queue = ANY(%(only)s) GROUP BY queue
)
SELECT name, coalesce(ready, 0), coalesce(delayed, 0), coalesce(due, 0), coalesce(unacked, 0),
    (SELECT moment FROM clock) - oldest,
    (SELECT count(*) FROM {{schema}}.celeriac_consumers AS c WHERE q.name = ANY(c.queues))
FROM (counts FULL JOIN {{schema}}.celeriac_queues USING (name)) AS q
WHERE %(only)s::text[] IS NULL OR name = ANY(%(only)s)
"""
_DEFERRED = f"""
SELECT queue, deferred_by, count(*), min(first_sent) FROM {{schema}}.celeriac_messages
WHERE due > (SELECT {NOW}) AND deferred_by IS NOT NULL GROUP BY 1, 2 ORDER BY 1, 2
"""
_CONSUMERS = f"""
SELECT c.id, c.name, c.host, c.pid, c.queues, held.total, held.running, c.expires < {NOW}
FROM {{schema}}.celeriac_consumers AS c, LATERAL (
    SELECT count(*) AS total, count(*) FILTER (WHERE m.id = ANY(c.running)) AS running
    FROM {{schema}}.celeriac_messages AS m WHERE m.owner = c.id
) AS held ORDER BY c.name, c.id
"""
_FIND = """
SELECT m.queue, m.task, m.owner, m.due, m.sent, m.deliveries,
    (SELECT envelope FROM {schema}.celeriac_payloads WHERE id = m.id),
    (SELECT m.id = ANY(running) FROM {schema}.celeriac_consumers WHERE id = m.owner),
    CASE WHEN m.owner IS NULL AND m.due IS NULL THEN (
        SELECT count(*) FROM {schema}.celeriac_messages WHERE queue = m.queue AND owner IS NULL AND due IS NULL
            AND (-lane, CASE WHEN mod(lane, 3) = 2 THEN m.txid ELSE txid END, id) < (-m.lane, m.txid, m.id)
    ) END
FROM (
    SELECT * FROM {schema}.celeriac_messages WHERE task_id = %(task_id)s
        AND (%(queue)s::text IS NULL OR queue = %(queue)s) ORDER BY -id LIMIT 1
) AS m
"""
_SEARCH = """
SELECT p.envelope, p.body FROM {schema}.celeriac_payloads AS p JOIN {schema}.celeriac_messages AS m USING (id)
WHERE m.task_id IS NOT NULL AND (position(%(text)b IN p.body) > 0 OR position(%(text)b IN p.envelope) > 0)
ORDER BY id LIMIT %(limit)s
"""


class PostgresAdmin(SqlAdmin):
    """The `BrokerAdmin` for PostgreSQL. A database without the broker's tables is reported as an empty broker."""

    def __init__(self, database: BrokerDatabase) -> None:
        self._database = database

    def queues(self, only: Collection[str] | None = None) -> list[QueueState]:
        """Return the state of all queues, including Celery's internal ones, or of those in `only`."""
        rows = self._database.execute_if_tables_exist(_QUEUES, {"only": None if only is None else list(only)})
        deferred = (
            self._database.execute_if_tables_exist(_DEFERRED)
            if only is None and any(row[2] for row in rows)
            else []
        )
        return [
            QueueState(
                name=name,
                ready=ready,
                delayed=delayed,
                due=due,
                deferred=tuple(DeferredMessageCount(*item) for queue, *item in deferred if queue == name),
                unacked=unacked,
                oldest_age_s=None if age_s is None else max(age_s, 0.0),
                consumers=consumers,
            )
            for name, ready, delayed, due, unacked, age_s, consumers in sorted(rows)
        ]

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

    def find(self, task_id: str, queue: str | None = None) -> MessageLocation | None:
        """Locate a task's newest message."""
        rows = self._database.execute_if_tables_exist(
            _FIND, {"task_id": escape_text_for_postgres(task_id), "queue": queue}
        )
        if not rows:
            return None
        _, _, owner, *_, is_running, ahead = rows[0]
        holders = [] if owner is None else [found for found in self.consumers() if found.id == str(owner)]
        return self._to_location(
            rows[0], is_running=is_running, ahead=ahead, consumer=next(iter(holders), None)
        )

    def search_messages(self, text: str, at_most: int = 100) -> list[MessageMatch]:
        """Return the tasks whose messages contain `text`. This reads all messages."""
        values = {"text": text.encode("utf-8", "surrogatepass"), "limit": at_most}
        return self._to_matches(
            self._database.execute_if_tables_exist(_SEARCH, values, timeout_s=SLOW_TIMEOUT_S)
        )

    def close(self) -> None:
        self._database.close()
