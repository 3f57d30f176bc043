"""Positions in SQL that are not send times: those of tasks with a priority, and the turns of a fair limit's keys.

They need no column or index of their own, which a user without the CREATE privilege could not add. Such a row has its
*origin* in `run`: its key's digest, a space and its place. The table `places` says where each key's last task was
parked. That is only where the search for it starts, so nothing has to update it when tasks leave.
"""

from datetime import timedelta

from sqlalchemy import Connection, bindparam, select

from celeriac.coordination.permits import NEXT_ROUND, PRIORITY_BAND, STRIDE, ConcurrencyPermitRequest
from celeriac.coordination.sql.permit_statements import PARKED, select_in_line
from celeriac.coordination.sql.tables import IS_PARKED, permits
from celeriac.coordination.sql.transaction import Reply, Transaction

#: A key that has parked nothing for this long takes its next turn as if it were new.
_LAST_TURN_TTL = timedelta(days=7)
#: The oldest task of a fair limit is the first of some key. With more keys than this, it can be missed.
_OLDEST_AMONG = 1000

_row = permits.c
_FIRST_OF_BAND = select_in_line("place AS position", f"{PARKED} AND place BETWEEN :low AND :high")
_LAST_OF_NEXT_ROUND = select_in_line(
    "place", f"{PARKED} AND place BETWEEN front.position AND front.position + {NEXT_ROUND}", "DESC"
)
_LAST_PARKED_AT = "(SELECT due FROM celeriac_places AS turn WHERE turn.key = :limit AND turn.who = :who)"
_LAST_OF_KEY = select_in_line(
    "place",
    f"{PARKED} AND place BETWEEN front.position AND {_LAST_PARKED_AT} AND substr(run, 1, 32) = :key",
    "DESC",
)
#: Returns no row if the band is empty.
_READ_TURNS = f"""
SELECT front.position, ({_LAST_OF_NEXT_ROUND} LIMIT 1), ({_LAST_OF_KEY} LIMIT 1)
FROM ({_FIRST_OF_BAND} LIMIT 1) AS front
"""  # noqa: S608 - composed of constants
_WRITE_LAST_TURN = """
INSERT INTO celeriac_places (key, who, due, lapses_at) VALUES (:limit, :who, :position, :now + :ttl_s)
ON CONFLICT (key, who) DO UPDATE SET due = excluded.due, lapses_at = excluded.lapses_at
"""
_OF_GROUP = (
    select(_row.place, _row.run)
    .where(IS_PARKED, _row.task_group == bindparam("group"), _row.place >= bindparam("low"))
    .order_by(_row.place)
    .limit(bindparam("count"))
)


def encode_origin(request: ConcurrencyPermitRequest) -> str | None:
    """Return the `run` of a parked row, which is None if its position is its place."""
    return f"{request.key} {request.place}" if request.key or request.priority else None


def place_of_row(position: int, origin: str | None) -> int:
    """Return when a parked task was sent."""
    return position if origin is None else int(origin.partition(" ")[2])


def oldest_place(connection: Connection, group: str, first_position: int) -> int:
    """Return when the oldest task of a group was sent. This reads the front of each band."""
    found: list[int] = []
    front = {"group": group, "low": first_position, "count": 1}
    while (row := connection.execute(_OF_GROUP, front).first()) is not None:
        position, origin = row
        found.append(place_of_row(position, origin))
        if origin is not None and not origin.startswith(" "):
            rows = connection.execute(_OF_GROUP, {**front, "count": _OLDEST_AMONG})
            found += (place_of_row(*row) for row in rows)
        front["low"] = position + PRIORITY_BAND // 2
    return min(found, default=first_position)


class Turns:
    """Gives turns to the tasks that one transaction parks in fair limits. `permits` describes the rule."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._replies: dict[tuple[str, str], Reply] = {}
        # The replies do not include the turns of this transaction.
        self._first: dict[tuple[str, int], int] = {}
        self._round_end: dict[tuple[str, int], int] = {}
        self._last_turns: dict[tuple[str, str], int] = {}

    def ask(self, request: ConcurrencyPermitRequest) -> None:
        """Add the query that `take` needs, without waiting for its reply."""
        limit, who = _turn_taker(request)
        if (limit, who) not in self._replies:
            band = {"low": request.position - PRIORITY_BAND, "high": request.position}
            self._replies[limit, who] = self._transaction.add(
                _READ_TURNS, limit=limit, who=who, key=request.key, **band
            )

    def take(self, request: ConcurrencyPermitRequest, *, had_turn: bool) -> int:
        """Return the position at which a task is parked."""
        taker = _turn_taker(request)
        band = (request.limit, request.priority)
        middle = request.position - PRIORITY_BAND // 2
        ((first, round_end, last),) = self._replies[taker]() or [(middle, middle - 1, None)]
        self._first.setdefault(band, first)
        self._round_end.setdefault(band, round_end)
        if had_turn:
            return self._first[band]
        last = self._last_turns.get(taker, last)
        if last is None:
            self._round_end[band] += 1
            self._last_turns[taker] = self._round_end[band]
        else:
            self._last_turns[taker] = last + STRIDE
        return self._last_turns[taker]

    def save(self) -> None:
        """Store the last turn of each key."""
        ttl_s = _LAST_TURN_TTL.total_seconds()
        for (limit, who), position in self._last_turns.items():
            self._transaction.add(_WRITE_LAST_TURN, limit=limit, who=who, position=position, ttl_s=ttl_s)


def _turn_taker(request: ConcurrencyPermitRequest) -> tuple[str, str]:
    return request.limit, f"{request.key} {request.priority}"
