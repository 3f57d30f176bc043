"""Reclamation of an SQLite file's free pages, in steps that block writers only briefly."""

import shutil
import sqlite3
import time
from pathlib import Path

#: The free space that a file keeps for reuse, and the size limit of its write-ahead log.
SPARE_BYTES = 4 << 20
#: A file with at most this many used pages can be vacuumed completely within milliseconds.
_FEW_PAGES = 512
#: How long one step may hold the write lock.
_STEP_S = 0.005
_INCREMENTAL = 2


def enable_incremental_vacuum(connection: sqlite3.Connection) -> None:
    """Enable incremental vacuuming if the file is still empty."""
    # On an existing file, this statement would wait for the write lock.
    if not _read_pragma(connection, "page_count"):
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")


def limit_wal_size(connection: sqlite3.Connection) -> None:
    """Make the write-ahead log shrink again after a large transaction."""
    connection.execute(f"PRAGMA journal_size_limit = {SPARE_BYTES}")


def reclaim_space(connection: sqlite3.Connection, for_s: float) -> bool:
    """Reclaim free pages for up to `for_s`, and return whether more can be reclaimed. Call it outside a transaction.

    Files from releases without incremental vacuuming are converted once they are nearly empty.
    """
    spare = _count_reclaimable_pages(connection)
    if spare <= 0:
        return False
    busy_timeout_ms = _read_pragma(connection, "busy_timeout")
    connection.execute("PRAGMA busy_timeout = 20")
    try:
        if _read_pragma(connection, "page_count") - _read_pragma(connection, "freelist_count") <= _FEW_PAGES:
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
            connection.execute("VACUUM")
        elif _read_pragma(connection, "auto_vacuum") == _INCREMENTAL:
            _vacuum_incrementally(connection, time.monotonic() + for_s)
        else:
            return False
        # The file is truncated at the next checkpoint. A passive one does not block writers.
        connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
    except sqlite3.OperationalError:
        # Another process is writing, or the disk is full. A later call tries again.
        return False
    finally:
        connection.execute(f"PRAGMA busy_timeout = {busy_timeout_ms}")
    return 0 < _count_reclaimable_pages(connection) < spare


def _vacuum_incrementally(connection: sqlite3.Connection, deadline: float) -> None:
    pages = 16
    while _count_reclaimable_pages(connection) > 0 and time.monotonic() < deadline:
        started_at = time.monotonic()
        try:
            # `execute` would free only one page, whereas a script runs to completion.
            connection.executescript(f"PRAGMA incremental_vacuum({pages})")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
                raise
            continue
        took_s = time.monotonic() - started_at
        pages = max(8, min(1024, int(pages * _STEP_S / took_s)))
        # Waiting writers poll, so leave them time to acquire the lock.
        time.sleep(2 * took_s)


def _count_reclaimable_pages(connection: sqlite3.Connection) -> int:
    return _read_pragma(connection, "freelist_count") - SPARE_BYTES // _read_pragma(connection, "page_size")


def _read_pragma(connection: sqlite3.Connection, pragma: str) -> int:
    return int(connection.execute(f"PRAGMA {pragma}").fetchone()[0])


def disk_is_full(path: Path) -> bool:
    """Return whether the file's disk has less than 1 MiB free."""
    try:
        return shutil.disk_usage(path.parent).free < 1 << 20
    except OSError:
        return False
