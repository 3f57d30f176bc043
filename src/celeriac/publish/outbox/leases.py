"""Leases on the rows of a PostgreSQL outbox, which exclude other processes without an open transaction.

Publishing needs further connections, often to the same database. If relays held row locks meanwhile, they could occupy
all of a pooler's connections and wait for each other. A lease is stored in the column `trouble`, so it needs no
migration of the application's table, and earlier releases skip the row. It expires on the server's clock.
"""

import secrets
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress

from sqlalchemy import (
    DOUBLE_PRECISION,
    ColumnElement,
    Connection,
    Executable,
    Table,
    Update,
    case,
    cast,
    delete,
    func,
    or_,
    select,
    update,
)

from celeriac.system.loops import BackgroundLoop

#: How long the rows of a process that has died or been cut off stay leased.
LEASE_S = 10.0
_PREFIX = "being published until "
#: What a holder leaves in a row that it has taken over, because the earlier holder may still publish it.
LAPSED = f"{_PREFIX}0 by nobody"
_NOW = cast(func.extract("epoch", func.clock_timestamp()), DOUBLE_PRECISION)


def quarantine_error(table: Table) -> ColumnElement[str | None]:
    """Return the SQL for a row's error, which is NULL unless the row is quarantined."""
    return case((~table.c.trouble.startswith(_PREFIX), table.c.trouble))


class RowLeases:
    """One holder's leases on the rows of an outbox table.

    Args:
        table: The table.
        connect: Lends a connection to its database.

    Attributes:
        unshared: The rows of the last lease that no other holder had before it, or has taken over since.
    """

    def __init__(self, table: Table, connect: Callable[[], AbstractContextManager[Connection]]) -> None:
        self._table = table
        self._connect = connect
        suffix = f" by {secrets.token_hex(8)}"
        self._is_own = table.c.trouble.endswith(suffix)
        self._lease = func.concat(_PREFIX, _NOW + LEASE_S, suffix)
        self.unshared: set[int] = set()
        #: The lease for a row that its sender inserts.
        self.sql = f"concat('{_PREFIX}', extract(epoch FROM clock_timestamp()) + {LEASE_S}, '{suffix}')"
        # A renewal and a release could otherwise deadlock on the rows.
        self._lock = threading.Lock()

    @property
    def is_leasable(self) -> ColumnElement[bool]:
        """The condition for a row that is neither quarantined nor leased by another holder."""
        trouble = self._table.c.trouble
        expires_at = cast(func.split_part(trouble, " ", 4), DOUBLE_PRECISION)
        is_lapsed = case((trouble.startswith(_PREFIX), or_(self._is_own, expires_at < _NOW)), else_=False)
        return or_(trouble.is_(None), is_lapsed)

    def lease(self, connection: Connection, ids: Sequence[int]) -> None:
        """Lease rows that the connection has locked, and commit."""
        if ids:
            self.unshared = self._find(connection, ids, self._table.c.trouble.is_(None))
            self._set_lease(connection, ids)

    @contextmanager
    def keep(self, ids: Sequence[int]) -> Iterator[list[Executable]]:
        """Renew the leases until the block ends. Then run the statements that it has added, and release the rest."""
        changes: list[Executable] = []
        interval_s = LEASE_S / 4
        renewal = BackgroundLoop(
            "outbox-lease", lambda: self.renew(ids), interval_s, first_delay_s=interval_s
        )
        # No thread can be started while the interpreter is shutting down, which takes less than a lease.
        with suppress(RuntimeError):
            renewal.start()
        try:
            yield changes
        finally:
            renewal.stop()
            # Also after a broker failure, so that the rows that were published before it are deleted.
            with self._lock, self._connect() as connection:
                self.unshared &= self._find(connection, ids, self._is_own)
                left = case((self._table.c.id.in_(self.unshared), None), else_=LAPSED)
                for change in [*changes, self._update(ids).where(self._is_own).values(trouble=left)]:
                    connection.execute(change)
                connection.commit()

    def settle(self, sent: Sequence[int], unsent: Sequence[int]) -> set[int]:
        """Delete and release rows that were inserted with a lease. Return the deleted ones that nobody took over."""
        ids = self._table.c.id
        with self._lock, self._connect() as connection:
            deletion = delete(self._table).where(ids.in_(sent)).returning(ids, self._is_own)
            deleted = connection.execute(deletion).all()
            if unsent:
                connection.execute(self._update(unsent).where(self._is_own).values(trouble=None))
            connection.commit()
        return {row_id for row_id, is_own in deleted if is_own}

    def commit_change(self, change: Executable) -> None:
        """Change leased rows now. A row that this deletes counts as shared afterwards."""
        with self._lock, self._connect() as connection:
            connection.execute(change)
            connection.commit()

    def _find(self, connection: Connection, ids: Sequence[int], condition: ColumnElement[bool]) -> set[int]:
        query = select(self._table.c.id).where(self._table.c.id.in_(ids), condition)
        return set(connection.scalars(query.with_for_update()))

    def renew(self, ids: Sequence[int]) -> None:
        """Extend this holder's leases."""
        with self._lock, self._connect() as connection:
            self._set_lease(connection, ids, self._is_own)

    def _set_lease(
        self, connection: Connection, ids: Sequence[int], *conditions: ColumnElement[bool]
    ) -> None:
        # Like a lock, a lease does not have to survive a crash of the server.
        connection.exec_driver_sql("SET LOCAL synchronous_commit = off")
        connection.execute(self._update(ids).where(*conditions).values(trouble=self._lease))
        connection.commit()

    def _update(self, ids: Sequence[int]) -> Update:
        return update(self._table).where(self._table.c.id.in_(ids))
