"""The rate-limiting algorithm, which decides whether a task may start now or when it should try again.

The SQL stores call this module, and the Redis store implements the same algorithm in Lua. All times are microseconds on
the store's clock. It is the generic cell rate algorithm ("virtual scheduling", ITU-T I.371), with a queue of
reservations in front of it. The code calls a reservation a "place".

Capacity. A start at time t requires free - slack <= t, and sets free = max(free, t) + apart. For n starts from t1
to tn, (n - 1) * apart <= tn - t1 + slack. With apart = (unit + slack) / N, a half-open window of one unit therefore
contains at most N starts.

Slack. Brokers deliver slightly early or late, so the slack is a tenth of the unit, up to 1 s, and reservations fall
in the middle of it. Without slack, half of the waiting tasks would be rejected for being a millisecond early.

Reservations. A reservation specifies when to try again, and does not guarantee a start. Tasks that all return late
after an outage therefore still start one at a time. One place in 51 is left free for late tasks. With that, 50
tasks at 10/s on two workers need 48 to 52 trips to the broker instead of 91. Any task can use capacity that a
reservation left unused (free < t), because a due task returns behind all ready tasks in its queue. No reservation
is made beyond a task's expiry. Otherwise nothing would run under sustained overload.

Rejected alternatives:
    - Fixed windows allow twice the limit around a window boundary.
    - "Retry in x seconds" makes all tasks return together, and some lose every time (Sidekiq issue 5315).
    - A log of all requests lets rejected attempts lock out a burst of tasks.
    - Not fetching while the limit is reached also blocks the other tasks in the queue.
"""

from datetime import timedelta
from typing import NamedTuple

#: How long an unused reservation, and the state of an idle rate limit, are retained.
STATE_TTL = timedelta(hours=1)
#: After this many reservations, one place is left free for a task that has missed its own.
SPARE_SLOT_EVERY = 50


class RateSpec(NamedTuple):
    """The rate at which tasks may start.

    No window of length L contains more than ceil((L + slack) / interval) starts.

    Attributes:
        interval: The average time between two starts.
        slack: How far a start may be ahead of that schedule. An idle limit allows a burst of
            1 + slack // interval starts.
    """

    interval: timedelta
    slack: timedelta


class RateLimitState(NamedTuple):
    """The stored state of one rate limit. The fields are named after their database columns.

    Attributes:
        free: When the next start would be due without slack. Only this field determines the available capacity.
        last: The time of the last reservation.
        spare: The first unassigned place for late tasks. Another one follows after every `SPARE_SLOT_EVERY`
            reservations.
        apart: The interval between starts under which the reservations were made.
    """

    free: int = 0
    last: int = 0
    spare: int = 0
    apart: int = 0


class RateLimitDecision(NamedTuple):
    """The decision for one request.

    Attributes:
        wait: The time to wait. 0 means start now.
        reservation: The reservation to store for the caller, or None.
        state: The new state of the rate limit.
    """

    wait: int
    reservation: int | None
    state: RateLimitState


def decide_rate_request(
    state: RateLimitState, reservation: int | None, now: int, spec: RateSpec, max_wait: timedelta | None
) -> RateLimitDecision:
    """Decide whether a caller may start at `now`.

    Args:
        state: The state of the rate limit.
        reservation: The caller's existing reservation, or None.
        now: The current time.
        spec: The rate.
        max_wait: The longest wait for which a reservation is made, or None for no limit.
    """
    interval, slack = to_microseconds(spec.interval), to_microseconds(spec.slack)
    free, state = _under_current_rate(state, now, interval, slack)
    if reservation is not None and reservation - slack // 2 > now:
        return RateLimitDecision(reservation - now, reservation, state)
    # If `free` is in the past, the task that reserved this time is late, and may be queued behind the caller.
    is_next = reservation is not None or state.last <= now or free < now
    if free - slack <= now and is_next:
        return RateLimitDecision(0, None, state._replace(free=max(free, now) + interval))
    # Aim for the middle of the slack, because brokers deliver slightly early or late.
    soonest = free - slack // 2
    reserved_at, next_state = (
        _reserve_slot_kept_for_late_tasks(state, soonest) if reservation is not None else (None, state)
    )
    if reserved_at is None:
        reserved_at, next_state = _reserve_slot_at_queue_end(state, soonest)
    if max_wait is not None and reserved_at - now > to_microseconds(max_wait):
        return RateLimitDecision(reserved_at - now, None, state)
    return RateLimitDecision(reserved_at - now, reserved_at, next_state)


def reserve_slots(
    state: RateLimitState, count: int, now: int, spec: RateSpec
) -> tuple[list[int], RateLimitState]:
    """Reserve the next places for callers that cannot start yet, because they have still to be delivered."""
    slack = to_microseconds(spec.slack)
    free, state = _under_current_rate(state, now, to_microseconds(spec.interval), slack)
    soonest = max(free - slack // 2, now)
    if state.last <= now:  # Nobody is waiting, so the first place is the soonest.
        state = state._replace(last=-state.apart)
    reservations = []
    for _ in range(count):
        reserved_at, state = _reserve_slot_at_queue_end(state, soonest)
        reservations.append(reserved_at)
    return reservations, state


def _under_current_rate(
    state: RateLimitState, now: int, interval: int, slack: int
) -> tuple[int, RateLimitState]:
    """Return when the next start is due, and the state from which to reserve places."""
    # `free` exceeds this bound only if the clock was set back or the previous rate was slower.
    free = min(state.free, now + slack + interval)
    if state.apart != interval:
        # The rate has changed, so restart the queue. Tasks with old reservations return when due, and start as
        # `free` allows.
        state = RateLimitState(free, now - interval, now, interval)
    return free, state


def _reserve_slot_at_queue_end(state: RateLimitState, soonest: int) -> tuple[int, RateLimitState]:
    """Reserve the next place at the end of the queue."""
    reserved_at = state.last + state.apart
    if reserved_at < soonest:
        return soonest, state._replace(last=soonest, spare=soonest + SPARE_SLOT_EVERY * state.apart)
    if reserved_at >= state.spare and (reserved_at - state.spare) % _interval_between_spare_slots(state) == 0:
        reserved_at += state.apart
    return reserved_at, state._replace(last=reserved_at)


def _reserve_slot_kept_for_late_tasks(
    state: RateLimitState, soonest: int
) -> tuple[int | None, RateLimitState]:
    """Reserve the next place that was left free for late tasks. The place is None if the queue ends before it."""
    behind = max(soonest - state.spare, 0)
    reserved_at = state.spare + -(
        behind // -_interval_between_spare_slots(state)
    ) * _interval_between_spare_slots(state)
    return (
        (reserved_at, state._replace(spare=reserved_at + _interval_between_spare_slots(state)))
        if reserved_at < state.last
        else (None, state)
    )


def _interval_between_spare_slots(state: RateLimitState) -> int:
    return state.apart * (SPARE_SLOT_EVERY + 1)


def to_microseconds(duration: timedelta) -> int:
    """Convert a duration to whole microseconds."""
    return duration // timedelta(microseconds=1)
