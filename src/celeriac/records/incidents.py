"""The incidents that the notifier has seen. Like the mutes, the table has no Alembic revision."""

import math
from collections.abc import Sequence
from contextlib import closing
from typing import Literal

import msgspec
from sqlalchemy import Column, Float, MetaData, String, Table, Text, delete, insert, inspect, or_, select

from celeriac.plan import Plan
from celeriac.records.database import RecordsDatabase, has_current_schema

KEEP_S = 30 * 86_400
#: The `kind` of a record that reports new dead letters.
DEAD_LETTERS = "dead-letters"

incident_log = Table(
    "incident_log",
    MetaData(),
    Column("id", String(32), primary_key=True),
    Column("ended_at", Float),
    Column("record", Text, nullable=False),
)


class Notification(msgspec.Struct, kw_only=True):
    """One message for one address. `to` is the address's scheme and position in the plan, such as "slack #1"."""

    event: Literal["opened", "ended"]
    to: str
    created_at: float
    delivered_at: float | None = None
    attempts: int = 0
    retry_at: float = 0.0
    error: str = ""

    @property
    def summary(self) -> str:
        """The message, its address and its state, in words."""
        what = f"{'start' if self.event == 'opened' else 'end'} to {self.to}"
        if self.error:
            return f"{what} failed (attempt {self.attempts}): {self.error}"
        return f"{what} {'pending' if self.delivered_at is None else 'sent'}"


class IncidentRecord(msgspec.Struct, kw_only=True):
    """One occurrence of an incident. It contains no task data. Times are epoch seconds.

    Attributes:
        id: Identifies this occurrence.
        incident: The id by which it can be muted.
        kind: The signal or the rule of its cause, or `DEAD_LETTERS`.
        key, keys: The key of its cause, and those of everything that has been joined to it.
        rules: The rules that must run to show that it has ended.
        page: The console's page about it.
        seen_at, cause_seen_at: When a check last found any part of it, and its cause. For dead letters, when
            it last found new ones.
        quiet_since: When the checks stopped finding it.
        settles_at: For a change, when the detector begins to take it for normal. For dead letters, when a newer
            record replaced this one.
        letters_left: How many of its dead letters were unresolved when it ended.
        is_flapping: Whether it began soon after an earlier occurrence had ended.
    """

    id: str
    incident: str
    kind: str
    key: str
    keys: set[str]
    rules: set[str]
    title: str
    detail: str
    impact: str
    fix: str
    page: str = ""
    opened_at: float
    seen_at: float
    cause_seen_at: float
    quiet_since: float | None = None
    ended_at: float | None = None
    settles_at: float | None = None
    is_muted: bool = False
    is_flapping: bool = False
    letters_left: int = 0
    notifications: list[Notification] = []

    @property
    def has_lapsed(self) -> bool:
        """Whether it ended so late that the checks could no longer tell if its cause remained."""
        return self.ended_at is not None and self.settles_at is not None and self.ended_at >= self.settles_at


class IncidentStore(RecordsDatabase):
    """The incidents in a records database."""

    def since(self, at: float) -> list[IncidentRecord]:
        """Return the incidents that are open or ended after a time, newest first."""
        ended_at = incident_log.c.ended_at
        with self._read_connection() as connection:
            if not inspect(connection).has_table(incident_log.name):
                return []
            rows = connection.scalars(
                select(incident_log.c.record).where(or_(ended_at.is_(None), ended_at > at))
            )
            records = [msgspec.json.decode(row, type=IncidentRecord) for row in rows]
        return sorted(records, key=lambda record: -record.opened_at)

    def save(self, records: Sequence[IncidentRecord]) -> None:
        """Add or replace incidents, and delete those that ended more than `KEEP_S` ago."""
        rows = [
            {"id": each.id, "ended_at": each.ended_at, "record": msgspec.json.encode(each).decode()}
            for each in records
        ]
        is_replaced = incident_log.c.id.in_([each.id for each in records])
        is_expired = incident_log.c.ended_at < self._clock.wall() - KEEP_S
        with self._transaction_with_merge_lock() as connection:
            incident_log.create(connection, checkfirst=True)
            connection.execute(delete(incident_log).where(or_(is_replaced, is_expired)))
            connection.execute(insert(incident_log), rows)


def read_incidents(plan: Plan, since: float = 0.0) -> list[IncidentRecord]:
    """Return the incidents that are open or ended after a time, newest first, without creating the records."""
    if not has_current_schema(plan.state, plan.folder):
        return []
    with closing(IncidentStore(plan.state, plan.folder)) as store:
        return store.since(since)


def read_open_incidents(plan: Plan) -> list[tuple[str, str, str]]:
    """Return the id, kind and title of each open incident that is not muted. Dead letters have their own metric."""
    return [
        (each.incident, each.kind, each.title)
        for each in read_incidents(plan, math.inf)
        if not each.is_muted and each.kind != DEAD_LETTERS
    ]
