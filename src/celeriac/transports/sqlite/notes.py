"""The `NoteStore` of the SQLite broker. A note is a row of the table `meta`."""

from collections.abc import Sequence

lazy from kombu.connection import Connection

from celeriac.transports.driver import NoteStore

_PREFIX = "note:"


class SQLiteNotes(NoteStore):
    """Stores notes through a kombu connection. Reading does not create the file."""

    def __init__(self, connection: Connection) -> None:
        self._store = connection.transport.store

    def read(self, names: Sequence[str]) -> dict[str, str]:
        if not self._store.location.path.exists():
            return {}
        with self._store.read_connection() as db:
            rows = dict(db.execute("SELECT key, value FROM meta").fetchall())
        return {name: rows[_PREFIX + name] for name in names if _PREFIX + name in rows}

    def write(self, name: str, value: str) -> None:
        with self._store.write_transaction(synced=True) as db:
            db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_PREFIX + name, value))

    def delete(self, name: str) -> None:
        with self._store.write_transaction(synced=True) as db:
            db.execute("DELETE FROM meta WHERE key = ?", (_PREFIX + name,))
