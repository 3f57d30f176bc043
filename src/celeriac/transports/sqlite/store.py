"""One process's connection to the broker's file."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from celeriac.connections import sqlite
from celeriac.connections.wal import WriteAheadLog
from celeriac.system.forks import no_fork, protect_inherited_from_gc, reset_after_fork
from celeriac.transports.sqlite import file
from celeriac.transports.sqlite.file import translating_errors
from celeriac.transports.sqlite.location import ParsedBrokerUrl


class BrokerFileConnection:
    """A thread-safe and fork-safe connection that opens on first use.

    Failures raise `BrokerUnavailable` or `BrokerCorrupt`.
    """

    def __init__(self, location: ParsedBrokerUrl, timeout_s: float = file.PATIENCE_S) -> None:
        self.location = location
        self.is_durable = location.durability == "full"
        self._timeout_s = timeout_s
        self._lock = threading.RLock()
        self._connection: sqlite.Connection | None = None
        self._log: WriteAheadLog | None = None
        reset_after_fork(self, BrokerFileConnection._drop_connection_after_fork)

    @contextmanager
    def read_connection(self) -> Iterator[sqlite.Connection]:
        """Yield the connection for reading. Each statement sees the latest committed state."""
        with no_fork, self._lock, translating_errors(self.location.path):
            yield self._ensure_connection()

    @contextmanager
    def write_transaction(self, *, synced: bool = False) -> Iterator[sqlite.Connection]:
        """Run the block as one transaction.

        With `synced`, the block ends by calling `sync_to_disk`. Fetches and acknowledgements do not need that, because
        a power failure that undoes them only causes a redelivery.
        """
        with no_fork, self._lock, translating_errors(self.location.path):
            connection = self._ensure_connection()
            log = self._log = self._log or WriteAheadLog(connection)
            with sqlite.write_transaction(connection):
                yield connection
            log.checkpoint_if_too_large(connection)
            if synced:
                self.sync_to_disk()

    def sync_to_disk(self) -> None:
        """Wait until the committed transactions are on disk, unless durability is relaxed."""
        if self.is_durable:
            with no_fork, self._lock, translating_errors(self.location.path):
                self._log = self._log or WriteAheadLog(self._ensure_connection())
                self._log.sync()

    def _ensure_connection(self) -> sqlite.Connection:
        if self._connection is None:
            self._connection = file.open_broker_file(self.location, lock_wait_s=self._timeout_s)
        return self._connection

    def broker_file_id(self) -> str:
        """Return the unique id of the broker's file."""
        with self.read_connection() as db:
            return str(db.execute("SELECT value FROM meta WHERE key = 'id'").fetchone()[0])

    def reclaim_space(self, for_s: float) -> bool:
        """Reclaim disk space for up to `for_s`, and return whether more can be reclaimed."""
        with self.read_connection() as db:
            return sqlite.reclaim_space(db, for_s)

    def close(self) -> None:
        with no_fork, self._lock:
            connection, log, self._connection, self._log = self._connection, self._log, None, None
            if log is not None:
                log.close()
            if connection is not None:
                connection.close()

    def _drop_connection_after_fork(self) -> None:
        # Closing the parent's connection could delete the write-ahead log that the parent is using.
        protect_inherited_from_gc(self._connection, self._log)
        self._connection, self._log = None, None
        self._lock = threading.RLock()
