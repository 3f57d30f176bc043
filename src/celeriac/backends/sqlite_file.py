"""The SQLite results file, with one connection per thread and coded errors.

Results are committed with synchronous=NORMAL, so they survive a process crash immediately and a power failure after the
next checkpoint. That is acceptable because a result only reports on work, and the broker syncs the messages. Chord
state has no other copy, so `transaction` syncs it to disk.
"""

import json
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from celeriac.backends.buffer import BUFFER, PendingResultWrite
from celeriac.backends.sql_tables import (
    VERSION,
    Execute,
    SqlDialect,
    escape_id_for_database,
    schema_statements,
    upsert_results_statement,
)
from celeriac.connections import sqlite
from celeriac.connections.wal import WriteAheadLog
from celeriac.errors import ResultsCorrupt, ResultsError, ResultsUnavailable
from celeriac.system.forks import ProcessLocal, no_fork
from celeriac.system.thread_locals import PrivateLocal

#: Identifies a results file ("CelR" in ASCII).
APPLICATION_ID = 0x43656C52
_NOW = "((julianday('now') - 2440587.5) * 86400.0)"
SQLITE = SqlDialect(
    prefix="",
    types={
        "boolean": "integer",
        "integer": "integer",
        "octets": "blob",
        "time": "real",
        "of_chord": "",
        "number": "",
    },
    now=_NOW,
    later=f"{_NOW} + :keep_s",
    same="IS",
    one_of="IN (SELECT value FROM json_each(:ids))",
    some="rowid IN (SELECT rowid FROM {table} WHERE {which} LIMIT :rows)",
    lock="",
    arrival="rowid",
)
_FILE_FORMAT = sqlite.FileFormat(APPLICATION_ID, VERSION, schema_statements(SQLITE).split(";\n"))
_WRITE = upsert_results_statement(
    SQLITE,
    f"VALUES (:task_id, :state, :ready, :payload, :line, :generation, :retries, :deliveries, {SQLITE.later})",
)
#: How long one batch of deletions may block other writers.
_DELETE_BATCH_S = 0.01
_MAX_DELETE_ROWS = 500


class SQLiteResultsDatabase:
    """A `ResultsDatabase` in one file, which is created on first use."""

    dialect = SQLITE

    def __init__(self, path: Path) -> None:
        self.path = path
        self.step = sqlite.AdaptiveBatchSize(_DELETE_BATCH_S, _MAX_DELETE_ROWS)
        self._threads = ProcessLocal(PrivateLocal)

    def connection(self) -> sqlite.Connection:
        """Return this thread's connection."""
        thread = self._threads.get()
        connection: sqlite.Connection | None = getattr(thread, "connection", None)
        if connection is None:
            connection = self._open()
            thread.log, thread.connection = WriteAheadLog(connection), connection
        return connection

    @contextmanager
    def autocommit_executor(self) -> Iterator[Execute]:
        with no_fork, _translate_errors(self.path):
            yield self.connection().execute

    @contextmanager
    def transaction(self, *, syncs_before_ack: bool = False) -> Iterator[Execute]:
        """Run the block as one transaction. With `syncs_before_ack`, a worker syncs it with its next flush."""
        with no_fork, _translate_errors(self.path):
            connection = self.connection()
            with sqlite.write_transaction(connection):
                yield connection.execute
            self._write_ahead_log().checkpoint_if_too_large(connection)
        if syncs_before_ack:
            BUFFER.register_disk_sync_before_flush(self.sync, str(self.path))
        else:
            self.sync()

    def sync(self) -> None:
        """Wait until the committed transactions are on disk."""
        with no_fork, _translate_errors(self.path):
            self._write_ahead_log().sync()

    def _write_ahead_log(self) -> WriteAheadLog:
        self.connection()
        log: WriteAheadLog = self._threads.get().log
        return log

    def write(self, outcomes: Sequence[PendingResultWrite]) -> list[PendingResultWrite]:
        with no_fork, _translate_errors(self.path):
            connection = self.connection()
            if len(outcomes) == 1:
                # A single statement is atomic, and cheaper than an explicit transaction.
                rejected = [] if write_result_unless_superseded(connection, outcomes[0]) else list(outcomes)
            else:
                with sqlite.write_transaction(connection):
                    rejected = [
                        outcome
                        for outcome in outcomes
                        if not write_result_unless_superseded(connection, outcome)
                    ]
            self._write_ahead_log().checkpoint_if_too_large(connection)
            return rejected

    def task_ids_to_query_parameter(self, task_ids: Sequence[str]) -> str:
        return json.dumps(task_ids)

    def data_version(self) -> int:
        """Return a number that changes whenever another connection writes to the file."""
        with self.autocommit_executor() as execute:
            return int(execute("PRAGMA data_version", {}).fetchone()[0])

    @contextmanager
    def temporary_use(self) -> Iterator[bool]:
        # A child that is forked meanwhile would rely on this connection's file locks, and take none of its own.
        with no_fork:
            try:
                yield self.path.exists()
            finally:
                self.close()

    def reclaim_space(self, for_s: float) -> bool:
        with no_fork, _translate_errors(self.path):
            return sqlite.reclaim_space(self.connection(), for_s)

    def close(self) -> None:
        """Close this thread's connection."""
        with no_fork:
            connection = vars(self._threads.get()).pop("connection", None)
            if connection is not None:
                self._threads.get().log.close()
                connection.close()

    def _open(self) -> sqlite.Connection:
        try:
            return sqlite.open_sqlite(self.path, _FILE_FORMAT, sqlite_waits_s=0)
        except OSError as error:
            raise _UNUSABLE.to_error(error.strerror or str(error), self.path) from error
        except sqlite.NewerFileError as newer:
            raise ResultsError(
                "RESULT-005",
                f"the results file has format {newer.version}, made by a newer Celeriac.",
                at=str(self.path),
                known=[str(VERSION)],
                fix="upgrade celeriac here, or give results another path",
            ) from newer
        except sqlite.ForeignFileError as foreign:
            raise ResultsError(
                "RESULT-004",
                "the results file is another application's SQLite database; it was left as it is.",
                at=str(self.path),
                fix="use a separate file for results; it cannot share a file with the broker or the records",
            ) from foreign


def write_result_unless_superseded(connection: sqlite.Connection, outcome: PendingResultWrite) -> bool:
    """Write an outcome, and return whether the ordering rules accepted it."""
    task_id, state, payload, run, keep_s = outcome
    line, generation, retries, deliveries = run
    values: dict[str, object] = {
        "task_id": escape_id_for_database(task_id),
        "state": escape_id_for_database(state),
        "ready": outcome.is_ready,
        "payload": payload,
        "line": line and escape_id_for_database(line),
        "generation": generation,
        "retries": retries,
        "deliveries": deliveries,
        "keep_s": keep_s,
    }
    return connection.execute(_WRITE, values).rowcount > 0


class _ErrorTemplate(NamedTuple):
    kind: type[ResultsError]
    code: str
    # `{error}` is replaced by SQLite's message.
    message: str
    fix: str

    def to_error(self, error: str, path: Path) -> ResultsError:
        return self.kind(self.code, self.message.format(error=error), at=str(path), fix=self.fix)


_LOCKED = _ErrorTemplate(
    ResultsUnavailable,
    "RESULT-001",
    "the results file stayed locked by another process.",
    fix="stop the program that holds a transaction open on it (a shell, a backup), then try again",
)
_UNUSABLE = _ErrorTemplate(
    ResultsError,
    "RESULT-006",
    "the results file cannot be opened or written ({error}).",
    fix="give this user write permission on the file and its folder, or give results another path",
)
_UNKNOWN = _ErrorTemplate(
    ResultsError,
    "RESULT-010",
    "SQLite refused a statement on the results file ({error}).",
    fix="move the file away (a new one is made); if that does not help, report this",
)
_ERRORS_BY_CODE = {
    sqlite3.SQLITE_BUSY: _LOCKED,
    sqlite3.SQLITE_LOCKED: _LOCKED,
    sqlite3.SQLITE_READONLY: _UNUSABLE,
    sqlite3.SQLITE_CANTOPEN: _UNUSABLE,
    sqlite3.SQLITE_PERM: _UNUSABLE,
    sqlite3.SQLITE_NOTADB: _ErrorTemplate(
        ResultsCorrupt,
        "RESULT-002",
        "the results file is not an SQLite database; it was left as it is.",
        fix="move the file away, or give results another path",
    ),
    sqlite3.SQLITE_CORRUPT: _ErrorTemplate(
        ResultsCorrupt,
        "RESULT-003",
        "the results file is damaged ({error}); it was left as it is.",
        fix="move the file away (a new one is made), or recover it with `sqlite3 FILE .recover`",
    ),
    sqlite3.SQLITE_FULL: _ErrorTemplate(
        ResultsUnavailable,
        "RESULT-007",
        "the disk of the results file is full; nothing was written.",
        fix="free space on its disk, or shorten result_expires",
    ),
    sqlite3.SQLITE_IOERR: _ErrorTemplate(
        ResultsUnavailable,
        "RESULT-008",
        "the results file could not be read or written ({error}).",
        fix="check the disk; SQLite does not work on network file systems",
    ),
}


@contextmanager
def _translate_errors(path: Path) -> Iterator[None]:
    """Convert sqlite3's exceptions into coded errors about the file at `path`."""
    try:
        yield
    except sqlite3.Error as error:
        # The low byte of an extended result code is the primary code.
        template = _ERRORS_BY_CODE.get(getattr(error, "sqlite_errorcode", 0) & 0xFF, _UNKNOWN)
        raise template.to_error(str(error), path) from error
