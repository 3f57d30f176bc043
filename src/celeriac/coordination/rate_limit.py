"""The rate-limiting algorithm, which decides whether a task may start now or when it should try again.

The SQL stores call this module, and redis.py implements the same algorithm in Lua. All times are microseconds on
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

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

#: How long an unused reservation, and the state of an idle rate limit, are retained.
KEPT = timedelta(hours=1)
#: After this many reservations, one place is left free for a task that has missed its own.
RUN = 50


class RateSpec(NamedTuple):
    """The rate at which tasks may start.

    No window of length L contains more than ceil((L + slack) / apart) starts.

    Attributes:
        apart: The average time between two starts.
        slack: How far a start may be ahead of that schedule. An idle limit allows a burst of 1 + slack // apart
            starts.
    """

    apart: timedelta
    slack: timedelta


class RateState(NamedTuple):
    """The stored state of one rate limit.

    Attributes:
        free: When the next start would be due without slack. Only this field determines the available capacity.
        last: The time of the last reservation.
        spare: The first unassigned place for late tasks. Another one follows after every `RUN` reservations.
        apart: The interval of the pace under which the reservations were made.
    """

    free: int = 0
    last: int = 0
    spare: int = 0
    apart: int = 0


class RateDecision(NamedTuple):
    """The decision for one request.

    Attributes:
        wait: The time to wait. 0 means start now.
        place: The reservation to store for the caller, or None.
        line: The new state of the rate limit.
    """

    wait: int
    place: int | None
    line: RateState


def decide_rate_request(
    line: RateState, place: int | None, now: int, pace: RateSpec, patience: timedelta | None
) -> RateDecision:
    """Decide whether a caller may start at `now`.

    Args:
        line: The state of the rate limit.
        place: The caller's existing reservation, or None.
        now: The current time.
        pace: The rate.
        patience: The longest wait for which a reservation is made, or None for no limit.
    """
    apart, slack = to_microseconds(pace.apart), to_microseconds(pace.slack)
    # `free` exceeds this bound only if the clock was set back or the previous rate was slower.
    free = min(line.free, now + slack + apart)
    if line.apart != apart:
        # The rate has changed, so restart the queue. Tasks with old reservations return when due, and start as
        # `free` allows.
        line = RateState(free, now - apart, now, apart)
    if place is not None and place - slack // 2 > now:
        return RateDecision(place - now, place, line)
    # If `free` is in the past, the task that reserved this time is late, and may be queued behind the caller.
    is_next = place is not None or line.last <= now or free < now
    if free - slack <= now and is_next:
        return RateDecision(0, None, line._replace(free=max(free, now) + apart))
    # Aim for the middle of the slack, because brokers deliver slightly early or late.
    soonest = free - slack // 2
    given, after = _reserve_spare_slot(line, soonest) if place is not None else (None, line)
    if given is None:
        given, after = _reserve_slot_at_queue_end(line, soonest)
    if patience is not None and given - now > to_microseconds(patience):
        return RateDecision(given - now, None, line)
    return RateDecision(given - now, given, after)


def _reserve_slot_at_queue_end(line: RateState, soonest: int) -> tuple[int, RateState]:
    """Reserve the next place at the end of the queue."""
    given = line.last + line.apart
    if given < soonest:
        return soonest, line._replace(last=soonest, spare=soonest + RUN * line.apart)
    if given >= line.spare and (given - line.spare) % _spare_slot_period(line) == 0:
        given += line.apart
    return given, line._replace(last=given)


def _reserve_spare_slot(line: RateState, soonest: int) -> tuple[int | None, RateState]:
    """Reserve the next place that was left free for late tasks. The place is None if the queue ends before it."""
    behind = max(soonest - line.spare, 0)
    given = line.spare + -(behind // -_spare_slot_period(line)) * _spare_slot_period(line)
    return (
        (given, line._replace(spare=given + _spare_slot_period(line))) if given < line.last else (None, line)
    )


def _spare_slot_period(line: RateState) -> int:
    return line.apart * (RUN + 1)


def to_microseconds(span: timedelta) -> int:
    """Convert a duration to whole microseconds."""
    return span // timedelta(microseconds=1)
