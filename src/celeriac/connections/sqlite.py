"""SQLite files that are private to their owner and shared between processes."""

import random
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from celeriac.connections import space
from celeriac.system.deadlines import time_left_s
from celeriac.system.forks import ProcessLocal
from celeriac.system.private_files import make_private_file, make_private_folder

#: How long a statement waits for another process's lock.
LOCK_WAIT_S = 10.0
#: SQLite's own busy timeout. It is short because SQLite sleeps up to 100 ms between attempts, and `retry_while_locked`
#: only 5 ms.
SQLITE_WAITS_S = 0.005
_SHORTEST_SLEEP_S, _LONGEST_SLEEP_S = 0.00005, 0.005
#: How long space reclamation waits for another process's lock.
_RECLAIM_LOCK_WAIT_S = 0.02
#: The number of rows in the first batch of a large deletion.
_FIRST_BATCH_ROWS = 50

_execute = sqlite3.Connection.execute


def file_uri(path: Path, mode: str) -> str:
    """Return the URI that opens a file in one of SQLite's modes, such as "ro"."""
    # `Path.as_uri` imports an HTTP client.
    return f"file://{quote(bytes(path.absolute()))}?mode={mode}"


class FileFormat(NamedTuple):
    """The format of one kind of SQLite file.

    Attributes:
        application_id: Identifies the kind in the file's header.
        version: The schema version.
        tables: The statements that create the schema.
        has_log: Whether it uses a write-ahead log, which lets readers continue during a write.
        added_indexes: CREATE INDEX IF NOT EXISTS statements, for files of releases that work without these indexes.
    """

    application_id: int
    version: int
    tables: Iterable[str]
    has_log: bool = True
    added_indexes: Iterable[str] = ()


class ForeignFileError(Exception):
    """The file is an SQLite database of another application or kind."""

    def __str__(self) -> str:
        return "it is a different kind of database, and was left unchanged"


class EmptyFileError(Exception):
    """A file that may only be read has no tables yet. Another process may be about to create them."""


class NewerFileError(Exception):
    """The file has a newer schema `version` than this release supports."""

    def __init__(self, version: int) -> None:
        super().__init__(f"a newer Celeriac created it with format {version}")
        self.version = version


class WriteInDoubt(sqlite3.OperationalError):
    """The disk failed during or after a commit, so the transaction may be stored despite the error."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.sqlite_errorcode = code


class Connection(sqlite3.Connection):
    """A connection that retries locked statements for `lock_wait_s`, which defaults to `LOCK_WAIT_S`."""

    lock_wait_s: float | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if sys.platform == "darwin":
            # On macOS, fsync() does not flush the drive's cache. The setting also applies to checkpoints.
            self.execute("PRAGMA fullfsync = ON")

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        try:
            return _execute(self, sql, parameters)
        except sqlite3.OperationalError as error:
            if not is_database_locked_error(error):
                raise
        return retry_while_locked(_execute, self.lock_wait_s or LOCK_WAIT_S, self, sql, parameters)


def is_database_locked_error(error: sqlite3.Error) -> bool:
    """Return whether a statement failed on another process's lock and can be retried."""
    code = getattr(error, "sqlite_errorcode", 0)
    return code & 0xFF == sqlite3.SQLITE_BUSY and code != sqlite3.SQLITE_BUSY_SNAPSHOT


def retry_while_locked[**P, T](
    call: Callable[P, T], wait_s: float, /, *args: P.args, **kwargs: P.kwargs
) -> T:
    """Call a function, retrying while the database is locked, for up to `wait_s` or until the current deadline."""
    started_at = time.monotonic()
    sleep_s = _SHORTEST_SLEEP_S
    while True:
        try:
            return call(*args, **kwargs)
        except sqlite3.OperationalError as error:
            is_late = time.monotonic() - started_at >= wait_s or not time_left_s()
            if is_late or not is_database_locked_error(error):
                raise
        time.sleep(sleep_s * (0.5 + random.random()))  # noqa: S311 - spreads those who wait, guards nothing
        sleep_s = min(sleep_s * 1.5, _LONGEST_SLEEP_S)


class WriterQueue:
    """Makes the threads of one process write to a file in turn.

    SQLite has no queue for its lock. Threads that poll for it starve each other, and take the GIL from its holder.
    """

    def __init__(self) -> None:
        self._lock = ProcessLocal(threading.RLock)
        self._completed_writes = 0

    @contextmanager
    def taking_turn(self) -> Iterator[None]:
        """Wait for the earlier writers. If none makes progress, continue, so that SQLite reports the locked file."""
        lock = self._lock.get()
        has_turn = False
        try:
            seen = None
            while not has_turn and seen != self._completed_writes:
                seen = self._completed_writes
                has_turn = lock.acquire(timeout=time_left_s(LOCK_WAIT_S))
            yield
            self._completed_writes += 1
        finally:
            if has_turn:
                lock.release()


def open_sqlite(
    path: Path,
    kind: FileFormat,
    *,
    lock_wait_s: float | None = None,
    sqlite_waits_s: float = SQLITE_WAITS_S,
    read_only: bool = False,
) -> Connection:
    """Open an SQLite file in autocommit mode, creating its directory and schema if necessary.

    Any thread may use the connection, but only one at a time.

    Args:
        path: The file.
        kind: The expected format.
        lock_wait_s: How long a statement waits for a lock. Defaults to `LOCK_WAIT_S`.
        sqlite_waits_s: The part of that time for which SQLite's own busy handler waits.
        read_only: Create and change nothing.

    Raises:
        EmptyFileError: If `read_only` is set, and the file has no tables yet.
        ForeignFileError: If the file is of another kind. It is left unchanged.
        NewerFileError: If the file has a newer schema. It is left unchanged.
        sqlite3.Error: If the file cannot be opened.
        OSError: If the directory cannot be created.
    """
    if not read_only:
        make_private_folder(path.parent)
        make_private_file(path)

    def connect() -> Connection:
        connection = sqlite3.connect(
            file_uri(path, "ro" if read_only else "rwc"),
            uri=True,
            timeout=sqlite_waits_s,
            isolation_level=None,
            check_same_thread=False,
            factory=Connection,
        )
        connection.lock_wait_s = lock_wait_s
        try:
            if not _has_expected_file_format(connection, kind, may_be_empty=not read_only):
                _create_schema(connection, kind)
            if kind.has_log and not read_only:
                space.limit_wal_size(connection)
            if not read_only:
                _add_indexes(connection, kind)
        except BaseException:
            connection.close()
            raise
        return connection

    # SQLite's busy handler does not cover every lock when two processes create the same file.
    return retry_while_locked(connect, lock_wait_s or LOCK_WAIT_S)


def _has_expected_file_format(connection: Connection, kind: FileFormat, *, may_be_empty: bool) -> bool:
    """Return True if the file has the expected format and False if it is empty. Otherwise raise an exception."""
    # Read from one snapshot, because another process may be creating the tables.
    connection.execute("BEGIN")
    try:
        application, version, tables = (
            int(connection.execute(query).fetchone()[0])
            for query in (
                "PRAGMA application_id",
                "PRAGMA user_version",
                "SELECT count(*) FROM sqlite_master",
            )
        )
    finally:
        if connection.in_transaction:  # A disk error ends it.
            connection.execute("ROLLBACK")
    if application == kind.application_id and version > kind.version:
        raise NewerFileError(version)
    if application == kind.application_id:
        return True
    if application or tables:
        raise ForeignFileError
    if not may_be_empty:
        raise EmptyFileError
    return False


def _add_indexes(connection: Connection, kind: FileFormat) -> None:
    """Create the missing indexes. That takes no lock if there are none."""
    for statement in kind.added_indexes:
        # A locked or full file must still open. The next connection tries again.
        with suppress(sqlite3.OperationalError):
            connection.execute(statement)


def _create_schema(connection: Connection, kind: FileFormat) -> None:
    if kind.has_log:
        enable_wal_and_vacuum(connection)
    with write_transaction(connection):
        # Another process may have created the tables while this one waited for the lock.
        if not connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
            for statement in kind.tables:
                connection.execute(statement)
            connection.execute(f"PRAGMA application_id = {kind.application_id}")
            connection.execute(f"PRAGMA user_version = {kind.version}")


def enable_wal_and_vacuum(connection: Connection) -> None:
    """Enable write-ahead logging and, for a new file, incremental vacuuming."""
    space.enable_incremental_vacuum(connection)
    connection.execute("PRAGMA journal_mode = WAL")
    space.limit_wal_size(connection)


@contextmanager
def write_transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """Run the block as one transaction that holds the write lock from the start.

    Raises:
        WriteInDoubt: If the commit may have succeeded. After any other error, nothing is stored.
    """
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        _commit(connection)
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def _commit(connection: sqlite3.Connection) -> None:
    try:
        connection.execute("COMMIT")
    except sqlite3.OperationalError as error:
        code = getattr(error, "sqlite_errorcode", 0)
        if code & 0xFF in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY):
            raise
        raise WriteInDoubt(str(error), code) from error


class AdaptiveBatchSize:
    """Adapts the batch size of a large deletion to the duration of earlier batches.

    Args:
        longest_s: How long one batch may block other writers.
        max_rows: The maximum number of rows in a batch.
    """

    def __init__(self, longest_s: float, max_rows: int) -> None:
        self._target_s, self._max_rows = longest_s / 2, max_rows
        self.rows = min(_FIRST_BATCH_ROWS, max_rows)

    @contextmanager
    def measure_and_adjust(self) -> Iterator[None]:
        """Time a block that deletes `rows` rows, and adjust `rows`."""
        started_at = time.monotonic()
        yield
        # Part of the cost is fixed, so grow gradually but shrink immediately.
        fits = self.rows * self._target_s / max(time.monotonic() - started_at, 1e-6)
        self.rows = max(1, min(int(fits), 2 * self.rows, self._max_rows))


def reclaim_space(connection: Connection, for_s: float) -> bool:
    """Reclaim disk space like `space.reclaim_space`, but yield quickly to other processes' locks."""
    lock_wait_s, connection.lock_wait_s = connection.lock_wait_s, _RECLAIM_LOCK_WAIT_S
    try:
        return space.reclaim_space(connection, for_s)
    finally:
        connection.lock_wait_s = lock_wait_s
