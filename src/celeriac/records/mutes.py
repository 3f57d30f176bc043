"""Muted incidents. Like the statistics, the table has no Alembic revision."""

from __future__ import annotations

import msgspec
from sqlalchemy import Column, Float, MetaData, String, Table, Text, delete, insert, inspect, select

from celeriac.message.user_data import Public
from celeriac.records.database import RecordsDatabase

incident_mutes = Table(
    "incident_mutes",
    MetaData(),
    Column("incident", String(16), primary_key=True),
    Column("until", Float, nullable=False),
    Column("reason", Text, nullable=False),
    Column("who", Text, nullable=False),
)


class Mute(msgspec.Struct, frozen=True):
    """An operator's decision to ignore an incident until a time, in epoch seconds."""

    incident: Public[str]
    until: float
    reason: Public[str]
    who: Public[str]


class MuteStore(RecordsDatabase):
    """The mutes in a records database."""

    def active(self) -> dict[str, Mute]:
        """Return the mutes that have not ended, by the id of the incident."""
        with self._read_connection() as connection:
            if not inspect(connection).has_table(incident_mutes.name):
                return {}
            rows = connection.execute(
                select(incident_mutes).where(incident_mutes.c.until > self._clock.wall())
            )
            return {row.incident: Mute(*row) for row in rows}

    def replace(self, incident: str, mute: Mute | None) -> None:
        """Set or remove the mute of an incident, and delete those that have ended."""
        with self._transaction_with_merge_lock() as connection:
            incident_mutes.create(connection, checkfirst=True)
            connection.execute(delete(incident_mutes).where(incident_mutes.c.until <= self._clock.wall()))
            connection.execute(delete(incident_mutes).where(incident_mutes.c.incident == incident))
            if mute is not None:
                connection.execute(insert(incident_mutes).values(msgspec.structs.asdict(mute)))
