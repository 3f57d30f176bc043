"""Rate limiting in SQL, inside a transaction that locks the rate limit's row."""

from collections.abc import Sequence
from datetime import timedelta

from sqlalchemy import Connection, select

from celeriac.coordination.rate_limit import (
    STATE_TTL,
    RateLimitState,
    RateSpec,
    decide_rate_request,
    reserve_slots,
)
from celeriac.coordination.sql.tables import places
from celeriac.coordination.sql.transaction import Transaction

_SECOND = 1_000_000
#: The update changes nothing, but locks an existing row.
_LOCK_STATE = """
INSERT INTO celeriac_lines (key, free, last, spare, apart, lapses_at) VALUES (:key, 0, 0, 0, 0, 0)
ON CONFLICT (key) DO UPDATE SET apart = celeriac_lines.apart RETURNING free, last, spare, apart
"""
_WRITE_STATE = """
UPDATE celeriac_lines SET free = :free, last = :last, spare = :spare, apart = :apart, lapses_at = :lapses_at
WHERE key = :key
"""
_FORGET_INTERVAL = "UPDATE celeriac_lines SET apart = 0 WHERE key = :key"
_READ_PLACE = "SELECT due, lapses_at FROM celeriac_places WHERE key = :key AND who = :who"
_DELETE_PLACE = "DELETE FROM celeriac_places WHERE key = :key AND who = :who"
_WRITE_PLACE = """
INSERT INTO celeriac_places (key, who, due, lapses_at) VALUES (:key, :who, :due, :lapses_at)
ON CONFLICT (key, who) DO UPDATE SET due = excluded.due, lapses_at = excluded.lapses_at
"""


def request_rate_slot(
    transaction: Transaction, key: str, who: str, spec: RateSpec, max_wait: timedelta | None
) -> timedelta:
    """Decide on a request, store the new state and reservation, and return the time to wait."""
    read_state = transaction.add(_LOCK_STATE, key=key)
    read_place = transaction.add(_READ_PLACE, key=key, who=who)
    read_time = transaction.read_clock()

    now_s = read_time()
    now = int(now_s * _SECOND)
    earlier = next((due for due, lapses_at in read_place() if lapses_at > now_s), None)
    wait, reservation, state = decide_rate_request(
        RateLimitState(*read_state()[0]), earlier, now, spec, max_wait
    )

    if reservation is None and earlier is not None:
        transaction.add(_DELETE_PLACE, key=key, who=who)
    elif reservation is not None and reservation != earlier:
        transaction.add(_WRITE_PLACE, key=key, who=who, due=reservation, lapses_at=_expiry_after(reservation))
    _write_state(transaction, key, state, now)
    return timedelta(microseconds=wait)


def book_rate_slots(
    transaction: Transaction, key: str, callers: Sequence[str], spec: RateSpec
) -> list[timedelta]:
    """Store a reservation for each caller, and return the times to wait."""
    read_state = transaction.add(_LOCK_STATE, key=key)
    now = int(transaction.read_clock()() * _SECOND)
    reservations, state = reserve_slots(RateLimitState(*read_state()[0]), len(callers), now, spec)
    for who, due in zip(callers, reservations, strict=True):
        transaction.add(_WRITE_PLACE, key=key, who=who, due=due, lapses_at=_expiry_after(due))
    _write_state(transaction, key, state, now)
    return [timedelta(microseconds=due - now) for due in reservations]


def _write_state(transaction: Transaction, key: str, state: RateLimitState, now: int) -> None:
    last_use = max(now, state.free, state.last, state.spare)
    transaction.add(_WRITE_STATE, key=key, lapses_at=_expiry_after(last_use), **state._asdict())


def _expiry_after(time_us: int) -> float:
    return time_us / _SECOND + STATE_TTL.total_seconds()


def cancel_rate_reservations(transaction: Transaction, key: str, callers: Sequence[str]) -> None:
    """Remove reservations. Without an interval, the next request restarts the queue, as after a change of rate."""
    transaction.add(_FORGET_INTERVAL, key=key)
    for who in callers:
        transaction.add(_DELETE_PLACE, key=key, who=who)


def time_until_reservation(connection: Connection, key: str, who: str, now_s: float) -> timedelta | None:
    """Return the time until a reservation is due, or None if there is none."""
    is_caller = (places.c.key == key) & (places.c.who == who) & (places.c.lapses_at > now_s)
    due = connection.execute(select(places.c.due).where(is_caller)).scalar()
    return None if due is None else timedelta(microseconds=max(due - int(now_s * _SECOND), 0))
