"""Muted incidents. Like the statistics, the table has no Alembic revision."""

from collections import defaultdict

import msgspec
from sqlalchemy import Column, Float, MetaData, String, Table, Text, delete, insert, inspect, select

from celeriac.message.user_data import Public
from celeriac.records.database import RecordsDatabase

#: The length of an incident's id, and of a key.
_ID_CHARS = 8

incident_mutes = Table(
    "incident_mutes",
    MetaData(),
    Column("incident", String(16), primary_key=True),
    Column("until", Float, nullable=False),
    Column("reason", Text, nullable=False),
    Column("who", Text, nullable=False),
)


class Mute(msgspec.Struct, frozen=True):
    """An operator's decision to ignore an incident until a time, in epoch seconds.

    Attributes:
        shown: The keys of the findings and of the causes of dead letters that the incident had then. Each is stored in
            a row of its own, after the incident's id. A mute without any covers the whole incident.
    """

    incident: Public[str]
    until: float
    reason: Public[str]
    who: Public[str]
    shown: Public[tuple[str, ...]] = ()

    def covers(self, key: str) -> bool:
        """Return whether the mute applies to a finding, or to a cause of dead letters."""
        return not self.shown or key in self.shown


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
            mutes = {row.incident: Mute(*row) for row in rows}
        shown = defaultdict(list)
        for name in sorted(name for name in mutes if len(name) > _ID_CHARS):
            shown[name[:_ID_CHARS]].append(name[_ID_CHARS:])
            del mutes[name]
        return {name: msgspec.structs.replace(mute, shown=tuple(shown[name])) for name, mute in mutes.items()}

    def replace(self, incident: str, mute: Mute | None) -> None:
        """Set or remove the mute of an incident, and delete those that have ended."""
        with self._transaction_with_merge_lock() as connection:
            incident_mutes.create(connection, checkfirst=True)
            connection.execute(delete(incident_mutes).where(incident_mutes.c.until <= self._clock.wall()))
            is_own = incident_mutes.c.incident.startswith(incident, autoescape=True)
            connection.execute(delete(incident_mutes).where(is_own))
            if mute is not None:
                values = {"until": mute.until, "reason": mute.reason, "who": mute.who}
                rows = [{"incident": incident + key, **values} for key in {"", *mute.shown}]
                connection.execute(insert(incident_mutes), rows)
