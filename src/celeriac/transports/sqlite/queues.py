"""SQL operations on queues, exchanges and bindings. The functions run inside the caller's transaction."""

import sqlite3
from typing import NamedTuple

#: The maximum number of rows deleted in one transaction, so that senders are not blocked for long.
DELETE_BATCH_SIZE = 500
#: Each state has its own partial index. A condition on the queue alone would read the messages of all queues.
_WAITING = (
    "SELECT id FROM messages WHERE queue = :queue AND owner IS NULL AND due IS NULL"
    " UNION ALL SELECT id FROM messages WHERE queue = :queue AND due IS NOT NULL"
)
_LEASED = "SELECT id FROM messages INDEXED BY held WHERE queue = :queue AND owner IS NOT NULL"


class QueueLimits(NamedTuple):
    """A queue's limits, which are None if unset, and its current length."""

    max_length: int | None
    when_full: str
    message_ttl_s: float | None
    length: int


def declare_queue(
    db: sqlite3.Connection,
    name: str,
    *,
    now: float,
    max_length: int | None = None,
    when_full: str = "block",
    message_ttl_s: float | None = None,
    unused_ttl_s: float | None = None,
    auto_delete: bool = False,
) -> None:
    """Create a queue, or update its limits."""
    db.execute(
        "INSERT INTO queues (name, max_length, when_full, message_ttl_s, unused_ttl_s, unused_since, auto_delete)"
        " VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (name) DO UPDATE SET"
        " max_length = coalesce(excluded.max_length, max_length), when_full = excluded.when_full,"
        " message_ttl_s = excluded.message_ttl_s, unused_ttl_s = excluded.unused_ttl_s,"
        " unused_since = excluded.unused_since",
        (name, max_length, when_full, message_ttl_s, unused_ttl_s, now, auto_delete),
    )


def read_queue_limits(db: sqlite3.Connection, name: str) -> QueueLimits | None:
    """Return a queue's limits, or None if it does not exist."""
    row = db.execute(
        "SELECT max_length, when_full, message_ttl_s, length FROM queues WHERE name = ?", (name,)
    ).fetchone()
    return QueueLimits(*row) if row else None


def count_ready_and_delayed(db: sqlite3.Connection, name: str) -> int:
    """Count a queue's ready and delayed messages."""
    return int(db.execute(f"SELECT count(*) FROM ({_WAITING})", {"queue": name}).fetchone()[0])


def count_ready_and_due(db: sqlite3.Connection, name: str, now: float) -> int:
    """Count a queue's ready messages, and the delayed ones that the next fetch makes ready."""
    query = f"SELECT count(*) FROM ({_WAITING} AND due <= :now)"
    return int(db.execute(query, {"queue": name, "now": now}).fetchone()[0])


def purge_message_batch(db: sqlite3.Connection, name: str) -> int:
    """Delete up to `DELETE_BATCH_SIZE` ready or delayed messages, and return their number."""
    statement = f"DELETE FROM messages WHERE id IN ({_WAITING} LIMIT {DELETE_BATCH_SIZE})"
    return db.execute(statement, {"queue": name}).rowcount


def delete_queue(db: sqlite3.Connection, name: str) -> None:
    """Delete a queue with its messages and bindings."""
    db.execute(f"DELETE FROM messages WHERE id IN ({_WAITING} UNION ALL {_LEASED})", {"queue": name})
    db.execute("DELETE FROM bindings WHERE queue = ?", (name,))
    db.execute("DELETE FROM readers WHERE queue = ?", (name,))
    db.execute("DELETE FROM queues WHERE name = ?", (name,))


def has_consumers(db: sqlite3.Connection, name: str) -> bool:
    return db.execute("SELECT 1 FROM readers WHERE queue = ? LIMIT 1", (name,)).fetchone() is not None


def delete_or_expire_queue_if_unused(db: sqlite3.Connection, name: str, now: float) -> None:
    """If a queue has lost its last consumer, delete it or start its expiry, depending on its declaration."""
    if has_consumers(db, name):
        return
    row = db.execute("SELECT auto_delete FROM queues WHERE name = ?", (name,)).fetchone()
    if row and row[0]:
        delete_queue(db, name)
    else:
        db.execute(
            "UPDATE queues SET unused_since = ? WHERE name = ? AND unused_ttl_s IS NOT NULL", (now, name)
        )


_UNUSED = (
    "SELECT name FROM queues WHERE unused_ttl_s IS NOT NULL AND unused_since + unused_ttl_s < ?"
    " AND NOT EXISTS (SELECT 1 FROM readers WHERE readers.queue = queues.name)"
)


def has_unused_queues(db: sqlite3.Connection, now: float) -> bool:
    """Return whether `delete_unused_queues` has anything to delete."""
    return db.execute(_UNUSED + " LIMIT 1", (now,)).fetchone() is not None


def delete_unused_queues(db: sqlite3.Connection, now: float) -> None:
    """Delete the queues that have had no consumer for longer than their expiry."""
    for (name,) in db.execute(_UNUSED, (now,)).fetchall():
        delete_queue(db, name)


def declare_exchange(db: sqlite3.Connection, name: str, type_: str) -> None:
    db.execute("INSERT OR IGNORE INTO exchanges VALUES (?, ?)", (name, type_))


def read_exchange_type(db: sqlite3.Connection, name: str) -> str | None:
    row = db.execute("SELECT type FROM exchanges WHERE name = ?", (name,)).fetchone()
    return str(row[0]) if row else None


def bind(db: sqlite3.Connection, exchange: str, routing_key: str, queue: str) -> None:
    db.execute("INSERT OR IGNORE INTO bindings VALUES (?, ?, ?)", (exchange, routing_key, queue))


def unbind(db: sqlite3.Connection, exchange: str, routing_key: str, queue: str) -> None:
    db.execute(
        "DELETE FROM bindings WHERE exchange = ? AND routing_key = ? AND queue = ?",
        (exchange, routing_key, queue),
    )


def delete_exchange(db: sqlite3.Connection, name: str) -> None:
    db.execute("DELETE FROM bindings WHERE exchange = ?", (name,))
    db.execute("DELETE FROM exchanges WHERE name = ?", (name,))


def list_bindings(db: sqlite3.Connection, exchange: str) -> list[tuple[str, str]]:
    """Return the (routing key, queue) pairs of an exchange."""
    return db.execute("SELECT routing_key, queue FROM bindings WHERE exchange = ?", (exchange,)).fetchall()
