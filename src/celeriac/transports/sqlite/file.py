"""The SQLite broker's file: its schema, opening it, and its errors."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celeriac.connections.space import disk_is_full
from celeriac.connections.sqlite import (
    LOCK_WAIT_S,
    Connection,
    EmptyFileError,
    FileFormat,
    ForeignFileError,
    NewerFileError,
    WriteInDoubt,
    open_sqlite,
)
from celeriac.errors import BrokerCorrupt, BrokerError, BrokerUnavailable
from celeriac.redaction import shell_quote
from celeriac.system.private_files import make_private_folder
from celeriac.transports.sqlite.location import ParsedBrokerUrl

#: How long a process waits for another's lock.
PATIENCE_S = LOCK_WAIT_S

_SCHEMA = """
CREATE TABLE meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE queues (
    name TEXT PRIMARY KEY,
    length INTEGER NOT NULL DEFAULT 0,
    max_length INTEGER,
    when_full TEXT NOT NULL DEFAULT 'block',
    message_ttl_s REAL,
    unused_ttl_s REAL,
    unused_since REAL,
    auto_delete INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID;
CREATE TABLE exchanges (name TEXT PRIMARY KEY, type TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE bindings (
    exchange TEXT NOT NULL, routing_key TEXT NOT NULL, queue TEXT NOT NULL,
    PRIMARY KEY (exchange, routing_key, queue)
) WITHOUT ROWID;
CREATE TABLE consumers (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    name TEXT NOT NULL, host TEXT NOT NULL, pid INTEGER NOT NULL,
    boot TEXT NOT NULL, renewed REAL NOT NULL, lease_s REAL NOT NULL
);
CREATE TABLE readers (
    consumer INTEGER NOT NULL,
    queue TEXT NOT NULL,
    PRIMARY KEY (consumer, queue)
) WITHOUT ROWID;
CREATE TABLE messages (
    id INTEGER PRIMARY KEY,
    queue TEXT NOT NULL,
    priority INTEGER NOT NULL,
    owner INTEGER,
    due REAL,
    expires REAL,
    sent REAL NOT NULL,
    deliveries INTEGER NOT NULL DEFAULT 0,
    redelivered INTEGER NOT NULL DEFAULT 0,
    task_id TEXT,
    task TEXT,
    envelope BLOB NOT NULL,
    body BLOB
);
CREATE INDEX ready ON messages (queue, priority DESC, id) WHERE owner IS NULL AND due IS NULL;
CREATE INDEX delayed ON messages (due) WHERE due IS NOT NULL;
CREATE INDEX held ON messages (owner) WHERE owner IS NOT NULL;
CREATE INDEX expiring ON messages (expires) WHERE expires IS NOT NULL;
CREATE TABLE receipts (key TEXT PRIMARY KEY, at REAL NOT NULL);
CREATE TRIGGER one_more AFTER INSERT ON messages
    BEGIN UPDATE queues SET length = length + 1 WHERE name = new.queue; END;
CREATE TRIGGER one_less AFTER DELETE ON messages
    BEGIN UPDATE queues SET length = length - 1 WHERE name = old.queue; END;
INSERT INTO meta VALUES ('id', lower(hex(randomblob(16))));
"""


def _split_schema_statements() -> Iterator[str]:
    """Split the schema into statements. `executescript` would commit the transaction."""
    statement = ""
    for part in _SCHEMA.split(";"):
        statement += part + ";"
        if sqlite3.complete_statement(statement):
            if statement.strip(" \n;"):
                yield statement
            statement = ""


#: The application id is "celr" in ASCII.
_BROKER = FileFormat(
    0x63656C72,
    1,
    tuple(_split_schema_statements()),
    added_indexes=[
        "CREATE INDEX IF NOT EXISTS delayed_by_queue ON messages (queue, due) WHERE due IS NOT NULL",
        "CREATE INDEX IF NOT EXISTS receipts_by_age ON receipts (at)",
    ],
)


@contextmanager
def translating_errors(path: Path) -> Iterator[None]:
    """Convert sqlite3's exceptions into coded errors."""
    try:
        yield
    except sqlite3.Error as error:
        coded = _to_broker_error(error, path)
        if isinstance(coded, BrokerUnavailable):
            coded.is_refusal = not isinstance(error, WriteInDoubt)
        raise coded from error


def _to_broker_error(error: sqlite3.Error, path: Path) -> BrokerError:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return BrokerUnavailable(
            "BROKER-002",
            "the broker's file is locked by another process.",
            at=str(path),
            fix=f"stop the process that holds it (see `fuser {shell_quote(path)}`); nothing was sent or lost",
        )
    if code == sqlite3.SQLITE_FULL or (code == sqlite3.SQLITE_IOERR and disk_is_full(path)):
        return BrokerUnavailable(
            "BROKER-003",
            "the disk of the embedded broker is full.",
            at=str(path),
            fix="free some space; accepted tasks are kept, and workers resume automatically",
        )
    if code in (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM):
        return BrokerUnavailable(
            "BROKER-004",
            f"the broker's file cannot be opened for writing ({error}).",
            at=str(path),
            fix="give this user write access to the file and its folder",
        )
    if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        return BrokerCorrupt(
            "BROKER-005",
            f"the broker's file is damaged or not a database ({error}); it was left as it was.",
            at=str(path),
            fix=f"move it away to start afresh; `sqlite3 {shell_quote(path)} .recover` saves what can be read",
        )
    return BrokerUnavailable("BROKER-008", f"SQLite failed: {error}.", at=str(path))


def read_broker_file(location: ParsedBrokerUrl) -> sqlite3.Connection | None:
    """Open the broker's file for reading, or return None if no process has finished creating it."""
    if not location.path.exists():
        return None
    try:
        return open_broker_file(location, read_only=True)
    except EmptyFileError:
        return None


def open_broker_file(
    location: ParsedBrokerUrl, *, read_only: bool = False, lock_wait_s: float = PATIENCE_S
) -> Connection:
    """Open the broker's file, creating it if necessary. Each statement waits up to `lock_wait_s` for a lock.

    Raises:
        BrokerUnavailable: If the file is locked (BROKER-002), its disk is full (003), or it is not writable (004).
        BrokerCorrupt: If it is corrupt (BROKER-005), not a broker (006), or from a newer release (007). The file is
            left unchanged.
    """
    path = location.path
    with translating_errors(path):
        try:
            if not read_only:
                make_private_folder(location.folder)
            # SQLite's busy handler sleeps for at least 1 ms, which is ten times as long as a send holds the lock.
            return open_sqlite(path, _BROKER, lock_wait_s=lock_wait_s, sqlite_waits_s=0, read_only=read_only)
        except OSError as error:
            refusal = BrokerUnavailable(
                "BROKER-004",
                f"the embedded broker's folder cannot be created: {error.strerror}.",
                at=str(location.folder),
                fix="give this user write access to the folder, or name another file in [celeriac].broker",
            )
            refusal.is_refusal = True
            raise refusal from error
        except NewerFileError as error:
            raise BrokerCorrupt(
                "BROKER-007",
                f"the broker's file has format {error.version}; this Celeriac reads up to {_BROKER.version}.",
                at=str(path),
                fix="upgrade Celeriac in this environment",
            ) from error
        except ForeignFileError as error:
            raise BrokerCorrupt(
                "BROKER-006",
                "the file is an SQLite database but not a Celeriac broker; it was left as it was.",
                at=str(path),
                fix="name another file in [celeriac].broker, or move this one away",
            ) from error
