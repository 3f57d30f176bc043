"""Durable SQLite commits that do not hold the write lock while they wait for the disk.

With synchronous=FULL, SQLite syncs the write-ahead log inside the commit, so every other writer waits for the disk
too. Here a transaction commits with synchronous=NORMAL, and the caller then syncs the log itself. That is equally
durable: the log is recovered in order, and SQLite syncs the database before it reuses the log. Several processes can
share one disk flush, and one sync covers all earlier commits.
"""

import os
import sqlite3
import sys
import weakref
from contextlib import suppress
from pathlib import Path

from celeriac.connections.space import SPARE_BYTES
from celeriac.connections.sqlite import WriteInDoubt
from celeriac.system.posix import IS_POSIX

if IS_POSIX:
    import fcntl

#: Twice the log's size limit, in pages of the default size.
_AUTOMATIC_CHECKPOINT_PAGES = 2 * SPARE_BYTES // 4096


class WriteAheadLog:
    """The write-ahead log of one SQLite connection, which can be synced to disk outside the write lock.

    Close it together with the connection.

    If the file is not in write-ahead mode, and on Windows, SQLite syncs every commit itself. The methods do nothing.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._descriptor: int | None = None
        # Reading the schema makes SQLite create the log, which then exists until the last connection closes.
        connection.execute("SELECT count(*) FROM sqlite_master").fetchall()
        # Windows cannot sync a file through a descriptor that is open for reading.
        is_wal = IS_POSIX and connection.execute("PRAGMA journal_mode").fetchone()[0] == "wal"
        connection.execute(f"PRAGMA synchronous = {'NORMAL' if is_wal else 'FULL'}")
        if is_wal:
            # Leave checkpoints to `checkpoint_if_too_large`. SQLite's own remain as a fallback for other writes.
            connection.execute(f"PRAGMA wal_autocheckpoint = {_AUTOMATIC_CHECKPOINT_PAGES}")
            path = connection.execute("SELECT CAST(file AS blob) FROM pragma_database_list").fetchone()[0]
            try:
                # SQLite has no locks on this file, so closing a second descriptor releases none.
                self._descriptor = os.open(path + b"-wal", os.O_RDONLY)
            except OSError as error:
                raise _to_sqlite_error(error, sqlite3.SQLITE_CANTOPEN) from error
            self._close = weakref.finalize(self, os.close, self._descriptor)
            self._close.atexit = False

    def sync(self) -> None:
        """Wait until all transactions that any process has committed so far are on disk.

        Raises:
            WriteInDoubt: If the disk fails. The transactions are then committed but may not be durable.
        """
        if self._descriptor is not None:
            try:
                _sync_file(self._descriptor)
            except OSError as error:
                raise WriteInDoubt(
                    f"write-ahead log: {error.strerror}", sqlite3.SQLITE_IOERR_FSYNC
                ) from error

    def checkpoint_if_too_large(self, connection: sqlite3.Connection) -> None:
        """Checkpoint and restart the write-ahead log if it has outgrown its size limit. Call this after a commit.

        SQLite's automatic checkpoint cannot finish while other processes keep writing, so each commit would repeat it,
        with two disk syncs. This one briefly blocks writers, and gives up if the file is busy.
        """
        # After fstat, Linux gives the next write a precise timestamp, and syncing that costs another disk write.
        if self._descriptor is not None and os.lseek(self._descriptor, 0, os.SEEK_END) > SPARE_BYTES:
            try:
                connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
            except sqlite3.OperationalError:
                # The commit has succeeded, and SQLite ignores the failure of its own checkpoints too.
                return

    def close(self) -> None:
        if self._descriptor is not None:
            self._descriptor = None
            self._close()


def _sync_file(descriptor: int) -> None:
    if sys.platform == "darwin":
        try:
            # On macOS, fsync() does not flush the drive's cache.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError, AttributeError:
            os.fsync(descriptor)
    else:
        getattr(os, "fdatasync", os.fsync)(descriptor)


def _to_sqlite_error(error: OSError, code: int) -> sqlite3.OperationalError:
    converted = sqlite3.OperationalError(f"write-ahead log: {error.strerror}")
    converted.sqlite_errorcode = code
    return converted


def sync_log_of(path: str) -> None:
    """Do what `WriteAheadLog.sync` does, without a connection. A file that has no log is already on disk."""
    with suppress(FileNotFoundError), Path(f"{os.path.realpath(path)}-wal").open("rb") as log:
        _sync_file(log.fileno())
