"""Read-only inspection of the SQLite broker."""

import sqlite3
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

from celeriac.pending.search_limits import PAGE_BYTES
from celeriac.system.clock import SYSTEM, Clock, boot_id
from celeriac.transports.admin import (
    ConsumerState,
    MessageLocation,
    QueueState,
)
from celeriac.transports.sql import IDS_PER_STATEMENT, MAX_POSITION, MESSAGES_PER_STATEMENT, SqlAdmin
from celeriac.transports.sqlite import consumers, file
from celeriac.transports.sqlite.counting import count_queues
from celeriac.transports.sqlite.file import translating_errors
from celeriac.transports.sqlite.location import ParsedBrokerUrl

_HAS_MESSAGES = "SELECT 1 FROM queues WHERE name = ? AND length > 0"
_READY = "SELECT 1 FROM messages WHERE queue = :queue AND owner IS NULL AND due IS NULL"
_AHEAD = f"""
SELECT count(*) FROM (
    {_READY} AND priority > :priority UNION ALL {_READY} AND priority = :priority AND id < :id LIMIT {MAX_POSITION}
)
"""
_SIZES = (
    "SELECT id, length(envelope) + coalesce(length(body), 0) FROM messages WHERE id > ? ORDER BY id LIMIT ?"
)


class SQLiteAdmin(SqlAdmin):
    """The `BrokerAdmin` for SQLite. A missing file is reported as an empty broker and is not created."""

    def __init__(self, location: ParsedBrokerUrl, clock: Clock = SYSTEM) -> None:
        self._location = location
        self._clock = clock
        self._connection: sqlite3.Connection | None = None

    @contextmanager
    def _read_connection(self) -> Iterator[sqlite3.Connection | None]:
        if self._connection is None:
            self._connection = file.read_broker_file(self._location)
        with translating_errors(self._location.path):
            yield self._connection

    def queues(self, only: Collection[str] | None = None) -> list[QueueState]:
        """Return the state of all queues, including Celery's internal ones, or of those in `only`."""
        with self._read_connection() as db:
            return count_queues(db, only, self._clock.wall()) if db else []

    def consumers(self) -> list[ConsumerState]:
        """Return the consumers that hold a lease, including dead ones that have not been cleaned up."""
        with self._read_connection() as db:
            rows = (
                db.execute("SELECT id FROM consumers WHERE boot = ? ORDER BY name, id", (boot_id(),))
                if db
                else ()
            )
            return [
                state for (number,) in list(rows) if db and (state := self._read_consumer_state(db, number))
            ]

    def _read_consumer_state(self, db: sqlite3.Connection, number: int) -> ConsumerState | None:
        row = db.execute("SELECT name, host, pid FROM consumers WHERE id = ?", (number,)).fetchone()
        if row is None:
            return None
        name, host, pid = row
        reads = db.execute(
            "SELECT queue FROM readers WHERE consumer = ? ORDER BY queue", (number,)
        ).fetchall()
        held = {message for (message,) in db.execute("SELECT id FROM messages WHERE owner = ?", (number,))}
        running = held & consumers.read_running_message_ids(self._location.folder, number)
        return ConsumerState(
            id=str(number),
            name=name,
            host=host,
            pid=pid,
            queues=tuple(queue for (queue,) in reads),
            unacked=len(held),
            running=len(running),
        )

    def _read(self, query: str, *values: object) -> list[Any]:
        with self._read_connection() as db:
            return db.execute(query, values).fetchall() if db else []

    def _has_messages(self, queue: str) -> bool:
        return bool(self._read(_HAS_MESSAGES, queue))

    def _compare_ids(self, task_id: str, queue: str | None, selection: str) -> Sequence[Any]:
        rows = self._read(
            "SELECT max(id) FILTER (WHERE task_id = ? AND queue = coalesce(?, queue)), count(*), min(id)"
            f" FROM (SELECT id, task_id, queue FROM messages WHERE {selection} LIMIT {IDS_PER_STATEMENT})",
            task_id,
            queue,
        )
        return rows[0] if rows else (None, 0, 0)

    def _locate(self, row_id: int, task_id: str) -> MessageLocation | None:
        with self._read_connection() as db:
            assert db is not None
            # SQLite reuses the id of a deleted row.
            row = db.execute(
                "SELECT queue, task, owner, due, sent, deliveries, envelope, id, priority FROM messages"
                " WHERE id = ? AND task_id = ?",
                (row_id, task_id),
            ).fetchone()
            if row is None:
                return None
            name, _, owner, due, *_, number, priority = row
            is_running, ahead, consumer = False, None, None
            if owner is not None:
                is_running = number in consumers.read_running_message_ids(self._location.folder, owner)
                consumer = self._read_consumer_state(db, owner)
            elif due is None:
                ahead = db.execute(_AHEAD, {"queue": name, "priority": priority, "id": number}).fetchone()[0]
            return self._to_location(row, is_running=is_running, ahead=ahead, consumer=consumer)

    def _measure_page(self, after_id: int) -> Sequence[int]:
        count = size_bytes = last_id = 0
        with self._read_connection() as db:
            if db is not None:
                with closing(db.execute(_SIZES, (after_id, MESSAGES_PER_STATEMENT))) as rows:
                    for row_id, size in rows:
                        count, size_bytes, last_id = count + 1, size_bytes + size, row_id
                        if size_bytes >= PAGE_BYTES:
                            break
        return count, size_bytes, last_id

    def _search_page(self, text: str, after_id: int, last_id: int) -> list[Any]:
        query = (
            "SELECT envelope, body FROM messages WHERE id > ? AND id <= ? AND task_id IS NOT NULL"
            " AND (instr(body, ?) OR instr(envelope, ?)) ORDER BY id"
        )
        return self._read(query, after_id, last_id, text, text)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
