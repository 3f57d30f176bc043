"""Read-only inspection of the SQLite broker."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from celeriac.message import wire
from celeriac.system.clock import SYSTEM, Clock, boot_id
from celeriac.transports.admin import (
    DEFERRAL_REASONS,
    ConsumerState,
    DeferredMessageCount,
    MessageLocation,
    MessageMatch,
    QueueState,
)
from celeriac.transports.sql import SqlAdmin
from celeriac.transports.sqlite import consumers, file
from celeriac.transports.sqlite.file import translating_errors
from celeriac.transports.sqlite.location import ParsedBrokerUrl

_HAS_MESSAGES = "SELECT 1 FROM queues WHERE name = ? AND length > 0"
_IS_READY = "queue = q.name AND owner IS NULL AND due IS NULL"
#: Steps through the priorities in the index and reads the first message of each, instead of all ready messages.
_OLDEST_SENT = f"""
WITH RECURSIVE priorities(level) AS (
    SELECT (SELECT max(priority) FROM messages WHERE {_IS_READY})
    UNION ALL SELECT (SELECT max(priority) FROM messages WHERE {_IS_READY} AND priority < level)
    FROM priorities WHERE level IS NOT NULL
)
SELECT min((SELECT sent FROM messages WHERE {_IS_READY} AND priority = level ORDER BY id LIMIT 1)) FROM priorities
"""
_QUEUES = f"""
SELECT q.name, q.max_length, q.length,
    (SELECT count(*) FROM messages WHERE queue = q.name AND due IS NOT NULL),
    (SELECT count(*) FROM messages WHERE queue = q.name AND owner IS NOT NULL),
    ({_OLDEST_SENT}),
    (SELECT count(*) FROM readers WHERE queue = q.name),
    (SELECT count(*) FROM messages WHERE queue = q.name AND due <= ?)
FROM queues AS q ORDER BY q.name
"""
_DEFERRED = f"""
SELECT queue, json_extract(text, '$.headers."{wire.Queried.blocked}"') AS reason, count(*),
    min(json_extract(text, '$.headers."{wire.Queried.place}"')) / 1e6
FROM (SELECT queue, CAST(envelope AS TEXT) AS text FROM messages WHERE due > ?)
WHERE instr(text, '"{wire.Queried.blocked}"') AND json_valid(text) GROUP BY queue, reason
"""


class SQLiteAdmin(SqlAdmin):
    """The `BrokerAdmin` for SQLite. A missing file is reported as an empty broker and is not created."""

    def __init__(self, location: ParsedBrokerUrl, clock: Clock = SYSTEM) -> None:
        self._location = location
        self._clock = clock
        self._connection: sqlite3.Connection | None = None

    @contextmanager
    def _read_connection(self) -> Iterator[sqlite3.Connection | None]:
        if self._connection is None and self._location.path.exists():
            self._connection = file.open_broker_file(self._location, read_only=True)
        with translating_errors(self._location.path):
            yield self._connection

    def queues(self, only: Collection[str] | None = None) -> list[QueueState]:
        """Return the state of all queues, including Celery's internal ones, or of those in `only`."""
        with self._read_connection() as db:
            now = self._clock.wall()
            rows = db.execute(_QUEUES, (now,)).fetchall() if db else []
            deferred = db.execute(_DEFERRED, (now,)).fetchall() if db and only is None else []
        return [
            QueueState(
                name=name,
                # Counting the ready messages would read all of them.
                ready=length - delayed - unacked,
                delayed=delayed,
                unacked=unacked,
                oldest_age_s=None if oldest is None else max(now - oldest, 0.0),
                consumers=readers,
                max_length=max_length,
                due=due,
                deferred=tuple(
                    DeferredMessageCount(*item)
                    for queue, *item in deferred
                    if queue == name and item[0] in DEFERRAL_REASONS
                ),
            )
            for name, max_length, length, delayed, unacked, oldest, readers, due in rows
            if only is None or name in only
        ]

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

    def find(self, task_id: str, queue: str | None = None) -> MessageLocation | None:
        """Locate a task's newest message."""
        with self._read_connection() as db:
            # The search below reads every message of the file, whichever queue is wanted.
            if db is None or (queue is not None and not db.execute(_HAS_MESSAGES, (queue,)).fetchone()):
                return None
            row = db.execute(
                "SELECT queue, task, owner, due, sent, deliveries, envelope, id, priority FROM messages"
                " WHERE task_id = ? AND queue = coalesce(?, queue) ORDER BY id DESC LIMIT 1",
                (task_id, queue),
            ).fetchone()
            if row is None:
                return None
            name, _, owner, due, *_, number, priority = row
            is_running, ahead, consumer = False, None, None
            if owner is not None:
                is_running = number in consumers.read_running_message_ids(self._location.folder, owner)
                consumer = self._read_consumer_state(db, owner)
            elif due is None:
                ahead = db.execute(
                    "SELECT count(*) FROM messages WHERE queue = ? AND owner IS NULL AND due IS NULL"
                    " AND (priority > ? OR (priority = ? AND id < ?))",
                    (name, priority, priority, number),
                ).fetchone()[0]
            return self._to_location(row, is_running=is_running, ahead=ahead, consumer=consumer)

    def search_messages(self, text: str, at_most: int = 100) -> list[MessageMatch]:
        """Return the tasks whose messages contain `text`. This reads all messages."""
        with self._read_connection() as db:
            if db is None:
                return []
            rows = db.execute(
                "SELECT envelope, body FROM messages WHERE task_id IS NOT NULL"
                " AND (instr(body, ?) OR instr(envelope, ?)) ORDER BY id LIMIT ?",
                (text, text, at_most),
            ).fetchall()
        return self._to_matches(rows)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
