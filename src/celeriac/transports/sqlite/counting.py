"""Counts of the messages in SQLite queues, at a cost that does not depend on their length.

Triggers maintain each queue's length. If it has few ready or few delayed messages, they are counted, and the others
follow from the length. Only a queue with many of both is divided by an estimate.
"""

import json
import sqlite3
from collections import Counter
from collections.abc import Collection
from contextlib import closing
from typing import Any

from msgspec.structs import replace

from celeriac.connections.sampling import spread
from celeriac.message import wire
from celeriac.transports.admin import DEFERRAL_REASONS, DeferredMessageCount, QueueState
from celeriac.units import parse_timestamp

#: The ready, the delayed or the due messages of a queue are counted up to this number.
COUNTED_MAX = 5000
#: The delayed messages of a queue that are inspected in order, and the number of ids in a sample.
_DELAYED_READ, _SAMPLED = 1000, 500

_READY = "queue = :queue AND owner IS NULL AND due IS NULL"
_QUEUES = """
SELECT name, max_length, length, (SELECT count(*) FROM readers WHERE queue = name) FROM queues ORDER BY name
"""
_HELD = "SELECT queue, count(*) FROM messages INDEXED BY held WHERE owner IS NOT NULL GROUP BY queue"
#: Steps through the priorities in the index, and returns the range of ids of each.
_PRIORITIES = f"""
WITH RECURSIVE priorities(level) AS (
    SELECT (SELECT max(priority) FROM messages WHERE {_READY})
    UNION ALL SELECT (SELECT max(priority) FROM messages WHERE {_READY} AND priority < level)
    FROM priorities WHERE level IS NOT NULL
)
SELECT level, head.id, (SELECT max(id) FROM messages INDEXED BY ready WHERE {_READY} AND priority = level)
FROM priorities CROSS JOIN messages AS head
WHERE head.id = (SELECT min(id) FROM messages INDEXED BY ready WHERE {_READY} AND priority = level)
"""
#: The send time and the ETA of the first ready messages of a priority.
_HEADS = f"""
SELECT sent, CASE WHEN json_valid(CAST(envelope AS TEXT)) THEN json_extract(CAST(envelope AS TEXT), '$.headers.eta') END
FROM messages INDEXED BY ready WHERE {_READY} AND priority = :priority ORDER BY id LIMIT {_DELAYED_READ}
"""
_IS_SAMPLED = "id IN (SELECT value FROM json_each(:ids))"
#: The due time, the reason for deferral, the start of the wait and the id of some messages.
_DEFERRALS = f"""
SELECT due, json_extract(text, '$.headers."{wire.Queried.blocked}"'),
    max(
        coalesce(json_extract(text, '$.headers."{wire.Queried.place}"') / 1e6, 0),
        coalesce(json_extract(text, '$.headers."{wire.Queried.was_due}"') / 1e6, 0)
    ), id
FROM (
    SELECT id, due, CASE WHEN instr(CAST(envelope AS TEXT), '"{wire.Queried.blocked}"')
        AND json_valid(CAST(envelope AS TEXT)) THEN CAST(envelope AS TEXT) END AS text
    FROM messages WHERE {{condition}}
)
"""


def count_queues(db: sqlite3.Connection, only: Collection[str] | None, now: float) -> list[QueueState]:
    """Return the state of all queues, or of those in `only`, from one snapshot."""
    db.execute("BEGIN")
    try:
        held = dict(db.execute(_HELD).fetchall())
        states = []
        for name, max_length, length, readers in db.execute(_QUEUES).fetchall():
            if only is not None and name not in only:
                continue
            unacked = held.get(name, 0)
            state = QueueState(
                name=name, ready=0, delayed=0, unacked=unacked, consumers=readers, max_length=max_length
            )
            counter = _QueueCounter(db, name, now)
            if length > unacked:
                state = counter.add_waiting(state, length - unacked)
            if only is None and state.delayed != state.due:
                state = counter.add_deferred(state)
            states.append(state)
        return states
    finally:
        db.rollback()


class _QueueCounter:
    def __init__(self, db: sqlite3.Connection, queue: str, now: float) -> None:
        self._db, self._queue, self._now = db, queue, now

    def add_waiting(self, state: QueueState, waiting: int) -> QueueState:
        priorities = self._read(_PRIORITIES)
        ready, is_estimated = self._count(_READY), False
        if ready == COUNTED_MAX:
            delayed = self._count("queue = :queue AND due IS NOT NULL")
            ready, is_estimated = waiting - delayed, delayed == COUNTED_MAX
        if is_estimated:
            estimate = sum(self._estimate_ready(*ids) for ids in priorities)
            ready = min(max(estimate, COUNTED_MAX), ready)
        delayed = waiting - ready
        due = self._count("queue = :queue AND due <= :now") if delayed else 0
        if due == COUNTED_MAX:
            sample, is_estimated = self._sample_delayed(after=0), True
            due = max(due, delayed * sum(row[0] <= self._now for row in sample) // max(len(sample), 1))
        age_s = max((self._longest_wait_s(priority) for priority, *_ in priorities), default=None)
        return replace(
            state, ready=ready, delayed=delayed, due=due, oldest_age_s=age_s, is_estimated=is_estimated
        )

    def add_deferred(self, state: QueueState) -> QueueState:
        condition = f"queue = :queue AND due > :now ORDER BY due LIMIT {_DELAYED_READ}"
        first = self._read(_DEFERRALS.format(condition=condition))
        rest = max((state.delayed or 0) - state.due - len(first), 0) if len(first) == _DELAYED_READ else 0
        sample = ({*self._sample_delayed(after=self._now)} - {*first} or first[-1:]) if rest else []
        exact, sampled = Counter(row[1] for row in first), Counter(row[1] for row in sample)
        deferred = tuple(
            DeferredMessageCount(
                reason,
                exact[reason] + rest * sampled[reason] // max(len(sample), 1),
                min(
                    (sent for _, found, sent, _ in (*first, *sample) if found == reason and sent),
                    default=None,
                ),
            )
            for reason in sorted(DEFERRAL_REASONS)
            if exact[reason] or sampled[reason]
        )
        return replace(state, deferred=deferred, is_estimated=state.is_estimated or bool(rest and deferred))

    def _longest_wait_s(self, priority: int) -> float:
        """Return the longest wait without countdowns. A message that has just become due can be ahead of older ones."""
        since = self._now
        with closing(self._db.execute(_HEADS, {"queue": self._queue, "priority": priority})) as heads:
            for sent, eta in heads:
                since = min(since, max(sent, parse_timestamp(eta) or 0.0))
                if sent >= since:
                    break
        return self._now - since

    def _estimate_ready(self, priority: int, first_id: int, last_id: int) -> int:
        ids = spread(first_id, last_id, _SAMPLED)
        condition = f"{_IS_SAMPLED} AND +{_READY} AND priority = :priority"
        return (
            self._count(condition, ids=json.dumps(ids), priority=priority)
            * (last_id - first_id + 1)
            // len(ids)
        )

    def _sample_delayed(self, after: float) -> list[Any]:
        ((first_id, last_id),) = self._read(
            "SELECT (SELECT min(id) FROM messages), (SELECT max(id) FROM messages)"
        )
        query = _DEFERRALS.format(condition=f"{_IS_SAMPLED} AND +queue = :queue AND +due >= :after")
        return self._read(query, ids=json.dumps(spread(first_id, last_id, _SAMPLED)), after=after)

    def _count(self, condition: str, **values: object) -> int:
        query = f"SELECT count(*) FROM (SELECT 1 FROM messages WHERE {condition} LIMIT {COUNTED_MAX})"
        return int(self._read(query, **values)[0][0])

    def _read(self, query: str, **values: object) -> list[Any]:
        return self._db.execute(query, {"queue": self._queue, "now": self._now, **values}).fetchall()
