"""The `NoteStore` of the PostgreSQL broker.

A note is an exchange without bindings, whose type is the value. A new table would need a migration, which not every
role may run.
"""

from collections.abc import Sequence

lazy from kombu.connection import Connection

from celeriac.transports.driver import NoteStore
lazy from celeriac.transports.postgres.channel import Channel
lazy from celeriac.transports.postgres.database import BrokerDatabase

_PREFIX = "celeriac.note."
_READ = "SELECT name, type FROM {schema}.celeriac_exchanges WHERE name = ANY(%s::text[])"
_WRITE = (
    "INSERT INTO {schema}.celeriac_exchanges VALUES (%s, %s)"
    " ON CONFLICT (name) DO UPDATE SET type = excluded.type"
)
_DELETE = "DELETE FROM {schema}.celeriac_exchanges WHERE name = %s"


class PostgresNotes(NoteStore):
    """Stores notes through a kombu connection. Reading creates no tables."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def read(self, names: Sequence[str]) -> dict[str, str]:
        rows = self._database.execute_if_tables_exist(_READ, ([_PREFIX + name for name in names],))
        return {name.removeprefix(_PREFIX): value for name, value in rows}

    def write(self, name: str, value: str) -> None:
        self._database.execute_creating_tables(_WRITE, (_PREFIX + name, value))

    def delete(self, name: str) -> None:
        self._database.execute_if_tables_exist(_DELETE, (_PREFIX + name,))

    @property
    def _database(self) -> BrokerDatabase:
        channel: Channel = self._connection.default_channel
        return channel.database
