"""Counts of the messages in PostgreSQL queues. Short queues are counted, and long ones are estimated from a sample.

A maintained counter would add a contended write to every send and every acknowledgement.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

lazy from psycopg.rows import TupleRow

from celeriac.connections.sampling import SAMPLED_PAGES, page_count_sql, page_sample_sql
from celeriac.transports.admin import DEFERRAL_REASONS, DeferredMessageCount, QueueState
from celeriac.transports.postgres.database import BrokerDatabase
from celeriac.transports.postgres.schema import NOW

#: The ready or the delayed messages of a queue are counted up to this number.
COUNTED_MAX = 20_000
#: An estimate replaces that count if it is at least half as large, and rests on this many pages.
_TRUSTED_PAGES = 16

_MESSAGES = "{schema}.celeriac_messages"
_IS_READY = "owner IS NULL AND due IS NULL"
_IS_WANTED = "(%(only)s::text[] IS NULL OR queue = ANY(%(only)s))"
#: The kind of a message is "held", "ready", "due", "scheduled" or the reason for its deferral.
_KIND = """CASE WHEN owner IS NOT NULL THEN 'held' WHEN due IS NULL THEN 'ready'
    WHEN due <= (SELECT moment FROM clock) THEN 'due' ELSE coalesce(deferred_by, 'scheduled') END"""
#: A countdown is not waiting time.
_READY_SINCE = "greatest(sent, first_sent)"
_COLUMNS = f"queue, {_KIND} AS kind, CASE WHEN due IS NULL THEN {_READY_SINCE} ELSE first_sent END AS since"
#: One statement, so that a message that changes its state meanwhile is counted once.
_STATEMENT = f"""
WITH RECURSIVE clock AS MATERIALIZED (SELECT {NOW} AS moment), {{parts}}
SELECT queue, kind, max(size)::bigint, min(since), bool_or(is_estimated), (SELECT moment FROM clock),
    (SELECT count(*) FROM {{schema}}.celeriac_consumers AS c WHERE queue = ANY(c.queues))
FROM (TABLE parts UNION ALL SELECT name, 'ready', 0, NULL, false FROM {{schema}}.celeriac_queues) AS known
WHERE {_IS_WANTED} GROUP BY queue, kind
"""
_EXACT_PARTS = f"""parts (queue, kind, size, since, is_estimated) AS (
    SELECT queue, kind, count(*), min(since), false FROM (SELECT {_COLUMNS} FROM {_MESSAGES}) AS m GROUP BY 1, 2
)"""
#: `lanes` and `timers` step through the indexes, so they find every queue and its first messages. A line is the ready
#: or the delayed messages of one queue. The start of a long line is read too, which shows whether any are due.
_BOUNDED_PARTS = f"""sample AS MATERIALIZED ({{sample}}), lanes (queue, lane, since) AS (
    (SELECT queue, lane, {_READY_SINCE} FROM {_MESSAGES} WHERE {_IS_READY} ORDER BY queue, lane, txid, id LIMIT 1)
    UNION ALL SELECT later.* FROM lanes AS l, LATERAL (
        (SELECT queue, lane, {_READY_SINCE} FROM {_MESSAGES} WHERE {_IS_READY} AND queue = l.queue AND lane > l.lane
            ORDER BY lane, txid, id LIMIT 1)
        UNION ALL (SELECT queue, lane, {_READY_SINCE} FROM {_MESSAGES} WHERE {_IS_READY} AND queue > l.queue
            ORDER BY queue, lane, txid, id LIMIT 1)
        LIMIT 1
    ) AS later
), timers AS (
    (SELECT queue FROM {_MESSAGES} WHERE due IS NOT NULL ORDER BY queue, due LIMIT 1)
    UNION ALL SELECT later.* FROM timers AS t, LATERAL (
        SELECT queue FROM {_MESSAGES} WHERE due IS NOT NULL AND queue > t.queue ORDER BY queue, due LIMIT 1
    ) AS later
), lines AS MATERIALIZED (
    SELECT queue, is_ready, CASE WHEN is_long THEN %(counted)s / 200 ELSE %(counted)s END AS at_most
    FROM (SELECT queue, true AS is_ready FROM lanes UNION SELECT queue, false FROM timers) AS found LEFT JOIN (
        SELECT queue, kind = 'ready' AS is_ready,
            count(*) * %(scale)s >= %(counted)s / 2 AND count(DISTINCT page) >= {_TRUSTED_PAGES} AS is_long
        FROM sample WHERE kind <> 'held' GROUP BY 1, 2
    ) AS sampled USING (queue, is_ready) WHERE {_IS_WANTED}
), counted AS MATERIALIZED (
    SELECT l.queue, l.is_ready, kinds.* FROM lines AS l, LATERAL (
        SELECT kind, count(*) AS size, min(since) AS since, sum(count(*)) OVER () = l.at_most AS is_cut FROM (
            (SELECT {_COLUMNS} FROM {_MESSAGES} WHERE NOT l.is_ready AND queue = l.queue AND due IS NOT NULL
                ORDER BY due LIMIT l.at_most)
            UNION ALL (SELECT queue, 'ready', NULL::float8 FROM {_MESSAGES}
                WHERE l.is_ready AND queue = l.queue AND {_IS_READY} ORDER BY lane, txid, id LIMIT l.at_most)
        ) AS m GROUP BY kind
    ) AS kinds
), parts (queue, kind, size, since, is_estimated) AS (
    SELECT queue, kind, size, since, is_cut FROM counted
    UNION ALL SELECT queue, 'ready', 0, since, false FROM lanes
    UNION ALL SELECT queue, 'held', count(*), NULL, false FROM {_MESSAGES} WHERE owner IS NOT NULL GROUP BY queue
    UNION ALL SELECT queue, kind, count(*) * %(scale)s, min(since), true FROM sample AS s
    WHERE kind <> 'held' AND (queue, kind = 'ready') IN (SELECT queue, is_ready FROM counted WHERE is_cut)
        -- Due messages come first, so a line whose start has others has been counted past them.
        AND NOT (kind = 'due' AND queue IN (SELECT queue FROM counted WHERE kind NOT IN ('ready', 'due')))
    GROUP BY 1, 2
)"""


class _Part(NamedTuple):
    """The messages of one kind in a queue, with the server's time and the queue's consumers."""

    size: int = 0
    since: float | None = None
    is_estimated: bool = False
    now: float = 0.0
    consumers: int = 0


def count_queues(database: BrokerDatabase, only: Collection[str] | None) -> list[QueueState]:
    """Return the state of all queues, or of those in `only`, sorted by name."""
    queues: defaultdict[str, dict[str, _Part]] = defaultdict(dict)
    for queue, kind, *part in _read_parts(database, only):
        queues[queue][kind] = _Part(*part)
    return [_to_queue_state(name, queues[name]) for name in sorted(queues)]


def _read_parts(database: BrokerDatabase, only: Collection[str] | None) -> list[TupleRow]:
    values: dict[str, object] = {"only": None if only is None else list(only)}
    ((pages,),) = database.execute_if_tables_exist(page_count_sql(_MESSAGES)) or [(0,)]
    if pages <= SAMPLED_PAGES:
        return database.execute_if_tables_exist(_STATEMENT.replace("{parts}", _EXACT_PARTS), values)
    parts = _BOUNDED_PARTS.replace("{sample}", page_sample_sql(_MESSAGES, _COLUMNS, pages))
    values |= {"scale": pages / SAMPLED_PAGES, "counted": COUNTED_MAX}
    return database.read_from_indexes(_STATEMENT.replace("{parts}", parts), values)


def _to_queue_state(name: str, parts: Mapping[str, _Part]) -> QueueState:
    ready, due, held = (parts.get(kind, _Part()) for kind in ("ready", "due", "held"))
    return QueueState(
        name=name,
        ready=ready.size,
        delayed=sum(part.size for part in parts.values()) - ready.size - held.size,
        due=due.size,
        deferred=tuple(
            DeferredMessageCount(reason, parts[reason].size, parts[reason].since)
            for reason in sorted(DEFERRAL_REASONS)
            if reason in parts
        ),
        unacked=held.size,
        oldest_age_s=None if ready.since is None else max(ready.now - ready.since, 0.0),
        consumers=max(part.consumers for part in parts.values()),
        is_estimated=any(part.is_estimated for part in parts.values()),
    )
