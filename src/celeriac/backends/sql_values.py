"""Celery's key-value methods for the SQL backends, so that code written for its Redis backend keeps working.

The key of a task refers to its result, and the key of a group to the saved group. Other values are stored in the table
of groups, under a prefix, and expire like them.
"""

from collections.abc import Iterable
from datetime import timedelta
from typing import Any, NamedTuple

from celery import states
from celery.backends.base import BaseKeyValueStoreBackend as CeleryKeys
from kombu.exceptions import DecodeError

from celeriac.backends.base import ResultBackend
from celeriac.backends.buffer import BUFFER, PendingResultWrite
from celeriac.backends.order import NO_ATTEMPT
from celeriac.backends.sql_tables import ResultsDatabase, escape_id_for_database, unexpired_condition

Key = str | bytes
_VALUE_PREFIX = "celeriac-value:"


class _Row(NamedTuple):
    """The row that a key refers to."""

    table: str
    column: str
    id: str


class SqlKeyValueMixin(ResultBackend):
    """Implements `get`, `mget`, `set`, `delete`, `incr` and `expire` on a `ResultsDatabase`."""

    database: ResultsDatabase
    task_keyprefix = CeleryKeys.task_keyprefix.encode()
    group_keyprefix = CeleryKeys.group_keyprefix.encode()
    chord_keyprefix = CeleryKeys.chord_keyprefix.encode()

    def get_key_for_task(self, task_id: Key, key: Key = "") -> bytes:
        """Return the key of a task's result."""
        return self.task_keyprefix + _to_bytes(task_id) + _to_bytes(key)

    def get_key_for_group(self, group_id: Key, key: Key = "") -> bytes:
        """Return the key of a saved group."""
        return self.group_keyprefix + _to_bytes(group_id) + _to_bytes(key)

    def get_key_for_chord(self, group_id: Key, key: Key = "") -> bytes:
        """Return the key that Celery would use for a chord's counter."""
        return self.chord_keyprefix + _to_bytes(group_id) + _to_bytes(key)

    def get(self, key: Key) -> bytes | None:
        """Return a key's value, or None if it is missing or has expired."""
        found, _ = self._execute("SELECT r.payload FROM {table} AS r WHERE {is_live}", key)
        return None if found is None else _to_bytes(found[0])

    def mget(self, keys: Iterable[Key]) -> list[bytes | None]:
        """Return the value of each key."""
        return [self.get(key) for key in keys]

    def set(self, key: Key, value: Key | float, expires: float | None = None, **_: object) -> None:
        """Store a value for `expires` seconds, by default for `result_expires`. Zero means no expiry."""
        row, payload = self._find_row(key), _to_bytes(value)
        keep_s = float((self.expires if expires is None else expires) or 0) or None
        if row.table == "results":
            # Unlike a task's own write, this replaces a stored success.
            self.delete(key)
            outcome = PendingResultWrite(row.id, self._state_in(payload), payload, NO_ATTEMPT, keep_s)
            self.call_with_retries(self.write, [outcome])
            return
        statement = (
            "INSERT INTO {table} (group_id, payload, expires_at) VALUES (:id, :payload, {later}) "
            "ON CONFLICT (group_id) DO UPDATE SET payload = excluded.payload, expires_at = excluded.expires_at"
        )
        self._execute(statement, key, payload=payload, keep_s=keep_s)

    def delete(self, key: Key) -> None:
        """Delete a key, if it exists."""
        self._execute("DELETE FROM {table} AS r WHERE {is_row}", key)

    def expire(self, key: Key, value: float | timedelta) -> bool:
        """Set a key's lifetime, and return whether the key exists."""
        keep_s = value.total_seconds() if isinstance(value, timedelta) else float(value)
        _, count = self._execute(
            "UPDATE {table} AS r SET expires_at = {later} WHERE {is_live}", key, keep_s=keep_s
        )
        return count > 0

    def incr(self, key: Key) -> int:
        """Add one to a counter atomically, and return it. A missing counter starts at zero and does not expire.

        Raises:
            ValueError: If the key's value is not an integer.
        """
        while True:
            if (old := self.get(key)) is None:
                statement = (
                    "INSERT INTO {table} (group_id, payload) VALUES (:id, :new) ON CONFLICT DO NOTHING"
                )
                self._execute("DELETE FROM {table} AS r WHERE {is_row} AND NOT {is_live}", key)
            else:
                statement = "UPDATE {table} AS r SET payload = :new WHERE {is_live} AND r.payload = :old"
            count = int(old or 0) + 1
            if self._execute(statement, key, old=old, new=_to_bytes(count))[1]:
                return count

    def _execute(self, template: str, key: Key, **values: object) -> tuple[Any, int]:
        """Run a statement on a key's row. Return the selected row, if any, and the number of changed rows."""
        sql, row = self.database.dialect, self._find_row(key)
        is_row = f"r.{row.column} = :id"
        statement = template.format(
            table=f"{sql.prefix}{row.table}",
            later=sql.later,
            is_row=is_row,
            is_live=f"({is_row} AND {unexpired_condition(sql)})",
        )
        BUFFER.flush()
        with self.database.autocommit_executor() as execute:
            cursor = execute(statement, {"id": escape_id_for_database(row.id), **values})
            return cursor.fetchone() if template.startswith("SELECT") else None, cursor.rowcount

    def _find_row(self, key: Key) -> _Row:
        name = _to_bytes(key)
        for prefix, table, column in (
            (self.task_keyprefix, "results", "task_id"),
            (self.group_keyprefix, "groups", "group_id"),
        ):
            if name.startswith(prefix):
                return _Row(table, column, name.removeprefix(prefix).decode(errors="surrogateescape"))
        return _Row("groups", "group_id", _VALUE_PREFIX + name.decode(errors="surrogateescape"))

    def _state_in(self, payload: bytes) -> str:
        try:
            return str(self.decode(payload)["status"])
        except DecodeError, KeyError, TypeError:
            return states.PENDING


def _to_bytes(value: object) -> bytes:
    return bytes(value) if isinstance(value, bytes | bytearray | memoryview) else str(value).encode()
