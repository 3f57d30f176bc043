"""The spool, which stores tasks on the sender's disk, in order, until the broker accepts them.

A record contains the messages of one send. It is synced to disk before the send returns, and deleted after the broker
has accepted it. After a crash in between, it is resent with the same idempotency keys.
"""

import json
import os
import sqlite3
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from kombu.utils.json import dumps

from celeriac.connections import sqlite
from celeriac.events import emit
from celeriac.message import TaskMessage
from celeriac.message.codec import ATTEMPT, encode_record
from celeriac.plan import Plan
from celeriac.plan.tables.tasks import Spool as SpoolSettings
from celeriac.publish.errors import NotSent
from celeriac.system.forks import no_fork
from celeriac.system.locks import hold_file_lock

#: "celo", which distinguishes a spool from other SQLite files.
_APPLICATION_ID = 0x63656C6F
_TABLE = """
CREATE TABLE records (
    id INTEGER PRIMARY KEY AUTOINCREMENT, at REAL NOT NULL, tasks INTEGER NOT NULL, bytes INTEGER NOT NULL,
    trouble TEXT, payload BLOB NOT NULL
)
"""
#: There is no write-ahead log, because the file is opened and closed for each record.
_FILE_FORMAT = sqlite.FileFormat(_APPLICATION_ID, 1, (_TABLE,), has_log=False)
#: How long to wait for another process's write.
_TIMEOUT_S = 2.0


class SpoolRecord(NamedTuple):
    """A record with `tasks` messages, which was stored at the epoch time `at`."""

    number: int
    at: float
    tasks: int
    payload: bytes


class SpoolStats(NamedTuple):
    """The totals of a spool. `oldest` is in epoch seconds, and `aside` counts the quarantined tasks."""

    tasks: int
    size_bytes: int
    oldest: float | None
    aside: int


class Spool:
    """A spool file, which all processes on a host can share.

    Every method raises `NotSent` if the spool is full (SEND-003) or unusable (SEND-004).

    Attributes:
        last_writer_pid: The process that last stored a record through this object, if any.
        on_store: Called after records have been stored.
    """

    def __init__(self, path: Path, max_size_bytes: int) -> None:
        self.path = path
        self.max_size_bytes = max_size_bytes
        self.last_writer_pid: int | None = None
        self.on_store: Callable[[], None] = lambda: None

    @classmethod
    def of(cls, plan: Plan) -> Spool:
        """Return the plan's spool on this host, or the default one if it declares none. This creates no file."""
        settings = plan.sending.spool or SpoolSettings()
        return cls((plan.folder / settings.path).absolute(), settings.max_size)

    def store_messages(self, *records: Sequence[TaskMessage]) -> list[int]:
        """Store each list of messages as one record, all or none, and return their numbers.

        Once this returns, they survive a power failure.
        """
        payloads = [(len(messages), encode_record(messages)) for messages in records]
        size = sum(len(payload) for _, payload in payloads)
        with self._open_transaction() as db:
            used_bytes = db.execute("SELECT coalesce(sum(bytes), 0) FROM records").fetchone()[0]
            if used_bytes + size > self.max_size_bytes:
                raise NotSent(
                    "SEND-003",
                    f"the broker is unavailable, and the spool is full: it holds {used_bytes} of "
                    f"{self.max_size_bytes} bytes, and {size} more do not fit.",
                    at=str(self.path),
                    fix="bring the broker back, or raise [sending.spool].max_size",
                ).ending_with("Nothing was sent.")
            db.executemany(
                "INSERT INTO records (at, tasks, bytes, payload) VALUES (?, ?, ?, ?)",
                [(time.time(), tasks, len(payload), payload) for tasks, payload in payloads],
            )
            last_number = db.execute("SELECT last_insert_rowid()").fetchone()[0]
        self.last_writer_pid = os.getpid()
        self.on_store()
        return list(range(last_number - len(records) + 1, last_number + 1))

    def pending_records(self, after: int, limit: int) -> list[SpoolRecord]:
        """Return the records that follow the number `after` and are not quarantined."""
        with self._open_transaction() as db:
            rows = db.execute(
                "SELECT id, at, tasks, payload FROM records WHERE id > ? AND trouble IS NULL ORDER BY id LIMIT ?",
                (after, limit),
            ).fetchall()
        return [SpoolRecord(*row) for row in rows]

    def read_records(
        self, after: int, limit: int, task_id: str | None = None
    ) -> list[tuple[SpoolRecord, str | None]]:
        """Return the records that follow the number `after`, each with its error if it is quarantined.

        With `task_id`, skip the records that do not mention that id.
        """
        if not self.path.exists():
            return []
        needle = b"" if task_id is None else dumps(task_id).encode()
        with self._open_transaction() as db:
            rows = db.execute(
                "SELECT id, at, tasks, payload, trouble FROM records"
                " WHERE id > ? AND (? OR instr(payload, ?)) ORDER BY id LIMIT ?",
                (after, task_id is None, needle, limit),
            ).fetchall()
        return [(SpoolRecord(*row[:4]), row[4]) for row in rows]

    def remove_tasks(self, record: SpoolRecord, task_ids: Collection[str]) -> None:
        """Delete some of a record's tasks. The others keep their position and their idempotency keys."""
        entries = [
            entry for entry in json.loads(record.payload) if entry["headers"].get("id") not in task_ids
        ]
        self._keep_entries(record, entries)

    def remove_first_tasks(self, record: SpoolRecord, count: int) -> None:
        """Delete the tasks at the start of a record, which the broker has accepted."""
        entries = json.loads(record.payload)[count:]
        for entry in entries:
            # The record would not have been split if an unconfirmed attempt could have stored it.
            entry["properties"].pop(ATTEMPT, None)
        self._keep_entries(record, entries)

    def _keep_entries(self, record: SpoolRecord, entries: Sequence[object]) -> None:
        if not entries:
            self.remove([record.number])
            return
        payload = json.dumps(entries).encode()
        with self._open_transaction() as db:
            db.execute(
                "UPDATE records SET tasks = ?, bytes = ?, payload = ? WHERE id = ?",
                (len(entries), len(payload), payload, record.number),
            )

    def remove(self, numbers: Sequence[int]) -> None:
        """Delete records."""
        with self._open_transaction() as db:
            db.executemany("DELETE FROM records WHERE id = ?", [(number,) for number in numbers])

    def quarantine(self, number: int, trouble: str) -> None:
        """Quarantine a record that cannot be sent, so that it does not block the others."""
        with self._open_transaction() as db:
            db.execute("UPDATE records SET trouble = ? WHERE id = ?", (trouble, number))
        emit("tasks", "spool.set_aside", record=number, path=str(self.path), error=trouble)

    def retry_quarantined(self) -> int:
        """Release all records from quarantine, and return the number of their tasks."""
        with self._open_transaction() as db:
            tasks = db.execute(
                "SELECT coalesce(sum(tasks), 0) FROM records WHERE trouble IS NOT NULL"
            ).fetchone()[0]
            db.execute("UPDATE records SET trouble = NULL")
        return int(tasks)

    def quarantined_errors(self) -> list[tuple[int, str]]:
        """Return the number and the error of each quarantined record."""
        with self._open_transaction() as db:
            return db.execute(
                "SELECT id, trouble FROM records WHERE trouble IS NOT NULL ORDER BY id"
            ).fetchall()

    def stats(self) -> SpoolStats:
        """Return the totals, without creating the file."""
        if not self.path.exists():
            return SpoolStats(0, 0, None, 0)
        with self._open_transaction() as db:
            return SpoolStats(
                *db.execute(
                    "SELECT coalesce(sum(tasks) FILTER (WHERE trouble IS NULL), 0), coalesce(sum(bytes), 0),"
                    " min(at) FILTER (WHERE trouble IS NULL),"
                    " coalesce(sum(tasks) FILTER (WHERE trouble IS NOT NULL), 0) FROM records"
                ).fetchone()
            )

    @contextmanager
    def try_acquire_drain_lock(self) -> Iterator[bool]:
        """Try to acquire the lock for publishing, and yield whether that succeeded. A killed process releases it."""
        with hold_file_lock(self.path.with_name(f"{self.path.name}.lock"), waits=False) as has_lock:
            yield has_lock

    @contextmanager
    def _open_transaction(self) -> Iterator[sqlite.Connection]:
        """Open the file for one transaction. It is not kept open, because it is used rarely and across forks."""
        try:
            with no_fork, closing(sqlite.open_sqlite(self.path, _FILE_FORMAT, lock_wait_s=_TIMEOUT_S)) as db:
                db.execute("PRAGMA synchronous = FULL")
                with sqlite.write_transaction(db):
                    yield db
        except (sqlite.ForeignFileError, sqlite.NewerFileError, sqlite3.Error, OSError) as error:
            is_in_doubt = isinstance(error, sqlite.WriteInDoubt)
            unusable = NotSent(
                "SEND-004",
                f"the spool cannot be used: {error}.",
                at=str(self.path),
                fix="make sure that the file is writable and not locked, and that its disk has room, "
                "or set another path in [sending.spool]",
            ).ending_with("The write may have succeeded anyway." if is_in_doubt else "Nothing was sent.")
            unusable.sent_nothing = not is_in_doubt
            raise unusable from error
