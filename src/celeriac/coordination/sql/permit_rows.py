"""The states of a row in the permits table, and the queries that its readers share."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from sqlalchemy import bindparam, select

from celeriac.coordination.permits import ParkedMessage
from celeriac.coordination.sql.tables import IS_PARKED, permits

#: Rows per statement or transaction. Other processes wait for the locked limits meanwhile.
CHUNK = 500

_row = permits.c
NOT_RUNNING = _row.is_running.is_(False)
#: Every permit expires. Without the comparison, an analyzed SQLite file with one long line is scanned.
RUNNING = _row.is_running.is_(True) & (_row.lapses_at > 0)
PARKED = NOT_RUNNING & IS_PARKED
#: Includes hand-offs. The comparison lets the index skip the parked rows.
RESERVED = NOT_RUNNING & (_row.lapses_at > 0)
#: PostgreSQL sorts all of a limit's parked tasks, unless the order includes the index's constant columns.
LINE_ORDER = (_row.is_running, _row.lapses_at, _row.place)
STORED = select(_row.limit_name, _row.who, _row.message)
FIRST_PARKED = (
    STORED.where(_row.limit_name == bindparam("name"), PARKED)
    .order_by(*LINE_ORDER, _row.who)
    .limit(bindparam("count"))
)


class ActiveRow(NamedTuple):
    """A row that counts against the capacity: a permit, a reservation or a hand-off."""

    ticket: str
    is_running: bool
    run: str | None
    place: int | None
    expires_at: float
    has_message: bool


ACTIVE_COLUMNS = (_row.who, _row.is_running, _row.run, _row.place, _row.lapses_at, _row.message.is_not(None))


def parse_parked_messages(rows: Iterable[Any]) -> list[ParkedMessage]:
    """Convert the rows of a `STORED` query."""
    return [ParkedMessage(limit, ticket, bytes(message)) for limit, ticket, message in rows]
