"""Converting a task's `eta` and `expires` from its sender's clock to this host's.

Celery's headers are absolute times. A sender therefore adds how far its clock is from the broker's, and a worker
compares that with its own distance. The broker's clock is only a common reference, and may itself be wrong.
"""

import math
import time
from collections.abc import Callable, Hashable
from datetime import UTC, datetime
from typing import Any, NamedTuple

lazy from kombu.connection import Connection

from celeriac.events import emit
from celeriac.message import TaskMessage

#: How long a measurement is used, and the pause after a failed one.
_REFRESH_S, _RETRY_S = 300.0, 30.0
#: A larger change between the wall clock and the monotonic clock means that the host's clock was set, or that it slept.
_STEP_S = 0.5
#: Clocks that are closer than this count as equal.
_TOLERANCE_S = 0.25


class ServerTime(NamedTuple):
    """A server's time in epoch seconds, rounded down to `resolution_s`, and this host's time before the request."""

    asked_at: float
    seconds: float
    resolution_s: float = 0.0


class ClockOffset(NamedTuple):
    """The bounds of the broker's time minus a host's time."""

    low_s: float
    high_s: float

    def skew_from(self, sender: ClockOffset) -> float:
        """Return how far this host's clock is ahead of the sender's, rounded up, or 0 if they may be equal."""
        if sender.low_s - _TOLERANCE_S <= self.high_s and self.low_s - _TOLERANCE_S <= sender.high_s:
            return 0.0
        # A clock that may be equal to the broker's is taken to be, so that only a wrong clock adds its uncertainty.
        sender_s = 0.0 if sender.low_s <= 0 <= sender.high_s else sender.high_s
        return sender_s - (0.0 if self.low_s <= 0 <= self.high_s else self.low_s)


class _Measurement(NamedTuple):
    offset: ClockOffset | None
    #: The wall time at which the monotonic clock was zero.
    origin: float
    valid_until: float
    has_failed: bool = False


class _Stamp(NamedTuple):
    """The value of `wire.CLOCK`.

    Attributes:
        due_at: When the task is due on the sender's clock.
        eta: The `eta` header that this applies to. An older worker copies the stamp to a retry with another one.
    """

    low_s: float
    high_s: float
    due_at: float
    delay_s: float
    eta: float

    def __str__(self) -> str:
        return " ".join(f"{value:.3f}" for value in self)


#: A forked child keeps its parent's measurements.
_measurements: dict[Hashable, _Measurement] = {}
_UNMEASURED = _Measurement(None, 0.0, -math.inf)

#: Returns this host's offset, or None if it is unknown.
type OffsetSource = Callable[[], ClockOffset | None]


def clock_offset(connection: Connection, read: Callable[[], ServerTime] | None) -> ClockOffset | None:
    """Return this host's offset from the broker of a kombu connection, or None if it is unknown.

    `read` is called if there is no recent measurement. If it fails or is None, the previous one is used.
    """
    key, now = (connection.hostname, connection.port), time.monotonic()
    last, origin = _measurements.get(key, _UNMEASURED), time.time() - now
    if abs(origin - last.origin) > _STEP_S:
        last = _UNMEASURED
    if read is None or now < last.valid_until:
        return last.offset
    try:
        asked_at, seconds, resolution_s = read()
    except Exception as error:  # Each client library has its own exception classes.
        from celery.exceptions import SoftTimeLimitExceeded  # noqa: PLC0415 - slow to import for a command

        if isinstance(error, SoftTimeLimitExceeded):
            raise
        if not last.has_failed:
            emit("broker", "broker.clock_unknown", error=error)
        _measurements[key] = _Measurement(last.offset, origin, time.monotonic() + _RETRY_S, has_failed=True)
        return last.offset
    offset = ClockOffset(seconds - time.time(), seconds + resolution_s - asked_at)
    _measurements[key] = _Measurement(offset, origin, now + _REFRESH_S)
    return offset


def stamp_sender_clock(message: TaskMessage, offset: ClockOffset | None) -> None:
    """Record the sender's offset in a message, replacing any that was copied from an earlier one."""
    if offset is None:
        message.clock = None
        return
    due_at = message.due_at
    message.clock = str(_Stamp(*offset, due_at, max(due_at - time.time(), 0.0), due_at))


def shift_eta(message: TaskMessage, by_s: float) -> None:
    """Express a message's `eta` on another clock, without changing when it is due."""
    stamp = _read_stamp_of_eta(message)
    message.headers["eta"] = datetime.fromtimestamp(message.due_at + by_s, UTC).isoformat()
    if stamp is not None:
        message.clock = str(stamp._replace(eta=message.due_at))


def corrected_delay_s(headers: dict[str, Any], own_offset: OffsetSource) -> float | None:
    """Return the seconds until a task is due on its sender's clock, or None if this host's clock decides."""
    stamp = _read_stamp_of_eta(TaskMessage(headers=headers))
    if stamp is None or (not (skew_s := _skew_s(stamp, own_offset)) and stamp.eta == stamp.due_at):
        return None
    return max(min(stamp.due_at + skew_s - time.time(), stamp.delay_s), 0.0)


def with_corrected_expiry(headers: dict[str, Any], own_offset: OffsetSource) -> dict[str, Any]:
    """Return the headers, with a later `expires` if this host's clock is ahead of the sender's.

    The expiry is never brought forward. Otherwise, a jump of the broker's clock would discard tasks.
    """
    message = TaskMessage(headers=headers)
    stamp = _read_stamp(message)
    if stamp is None or not (expires_at := message.expires_at) or (skew_s := _skew_s(stamp, own_offset)) <= 0:
        return headers
    try:
        return {**headers, "expires": datetime.fromtimestamp(expires_at + skew_s, UTC).isoformat()}
    except OverflowError, ValueError, OSError:
        return headers


def _skew_s(stamp: _Stamp, own_offset: OffsetSource) -> float:
    own = own_offset()
    return 0.0 if own is None else own.skew_from(ClockOffset(stamp.low_s, stamp.high_s))


def _read_stamp_of_eta(message: TaskMessage) -> _Stamp | None:
    stamp = _read_stamp(message)
    return stamp if stamp is not None and stamp.eta and abs(stamp.eta - message.due_at) <= 0.001 else None


def _read_stamp(message: TaskMessage) -> _Stamp | None:
    try:
        stamp = _Stamp(*map(float, (message.clock or "").split()))
    except TypeError, ValueError:
        return None
    return stamp if all(map(math.isfinite, stamp)) else None
