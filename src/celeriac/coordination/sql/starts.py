"""Starts on PostgreSQL and SQLite. Each is a row, which loses its holder and its copy when the task ends."""

from collections.abc import Callable
from typing import Literal

from celeriac.coordination.sql.access import DatabaseAccessors
from celeriac.coordination.sql.transaction import Rows
from celeriac.coordination.starts import ENDED_KEPT, PAGE_SIZE, Start

_DELETE_BATCH = 2000

_ADD = """
INSERT INTO celeriac_starts (plan, key, holder, run, is_redelivery, message)
VALUES (:plan, :key, :holder, :run, :is_redelivery, :copy)
ON CONFLICT (plan, key) DO UPDATE SET holder = excluded.holder, run = excluded.run,
  is_redelivery = excluded.is_redelivery, message = excluded.message, lapses_at = NULL
WHERE celeriac_starts.lapses_at <= :now OR celeriac_starts.run = excluded.run
  OR NOT (celeriac_starts.is_redelivery OR excluded.is_redelivery)
RETURNING 1
"""
_READ_HOLDER = """
SELECT holder FROM celeriac_starts WHERE plan = :plan AND key = :key AND coalesce(lapses_at > :now, true)
"""
_END = """
UPDATE celeriac_starts SET holder = NULL, run = NULL, message = NULL, lapses_at = :now + :ttl_s
WHERE plan = :plan AND key = :key AND holder IS NOT NULL
"""
_DISCARD = "DELETE FROM celeriac_starts WHERE plan = :plan AND key = :key AND run = :run"
_HOLDERS = "SELECT DISTINCT holder FROM celeriac_starts WHERE plan = :plan AND holder IS NOT NULL"
_HELD_BY = """
SELECT key, run, is_redelivery, message FROM celeriac_starts WHERE plan = :plan AND holder = :holder LIMIT :most
"""
_TAKE_OVER = """
UPDATE celeriac_starts SET holder = :new WHERE plan = :plan AND key = :key AND holder IN (:old, :new) RETURNING 1
"""
_FIND_EXPIRED = "SELECT 1 FROM celeriac_starts WHERE lapses_at <= :now LIMIT 1"
_DELETE_EXPIRED = """
DELETE FROM celeriac_starts WHERE lapses_at <= :now
AND ctid = ANY(ARRAY(SELECT ctid FROM celeriac_starts WHERE lapses_at <= :now LIMIT :most)) RETURNING 1
"""


class SqlStartStore:
    """Implements `StartStore`.

    Args:
        query: Takes a statement that only reads and its values, and returns the rows.
        has_table: Returns whether the table exists, and creates nothing.
        add_table: Creates the table if it is missing.
    """

    def __init__(
        self,
        database: DatabaseAccessors,
        query: Callable[..., Rows],
        has_table: Callable[[], bool],
        add_table: Callable[[], None],
        plan: str,
    ) -> None:
        self._transaction = database.transaction
        self._query = query
        self._has_table = has_table
        self._add_table = add_table
        self._plan = plan

    def add(self, start: Start) -> bool:
        self._add_table()
        with self._transaction(refuses_late=True) as transaction:
            read_added = transaction.add(_ADD, plan=self._plan, **start._asdict())
        return bool(read_added())

    def state(self, key: str) -> Literal["running", "ended"] | None:
        for (holder,) in self._read(_READ_HOLDER, key=key):
            return "ended" if holder is None else "running"
        return None

    def end(self, key: str) -> None:
        self._write(_END, key=key, ttl_s=ENDED_KEPT.total_seconds())

    def discard(self, key: str, run: str) -> None:
        self._write(_DISCARD, key=key, run=run)

    def holders(self) -> set[str]:
        return {holder for (holder,) in self._read(_HOLDERS)}

    def held_by(self, holder: str, limit: int = PAGE_SIZE) -> list[Start]:
        rows = self._read(_HELD_BY, holder=holder, most=limit)
        return [Start(key, holder, run, bool(flag), bytes(copy)) for key, run, flag, copy in rows]

    def take_over(self, start: Start, holder: str) -> bool:
        return bool(self._write(_TAKE_OVER, key=start.key, old=start.holder, new=holder))

    def delete_expired(self) -> bool:
        if not self._read(_FIND_EXPIRED):
            return False
        return len(self._write(_DELETE_EXPIRED, most=_DELETE_BATCH)) == _DELETE_BATCH

    def _read(self, statement: str, **values: object) -> Rows:
        if not self._has_table():
            return []
        return self._query(statement, plan=self._plan, **values)

    def _write(self, statement: str, **values: object) -> Rows:
        """Change starts without waiting for the disk. A lost change can cause a dead letter, but loses no task."""
        if not self._has_table():
            return []
        with self._transaction(survives_power_loss=False) as transaction:
            read_rows = transaction.add(statement, plan=self._plan, **values)
        return read_rows()
