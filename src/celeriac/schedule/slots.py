"""A schedule's occurrences: the times at which it sends its task, in epoch seconds.

Occurrences are computed only from the schedule, never from when a task last ran, so all beats agree on them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Any, Literal, Protocol

from celeriac.plan.tables.schedules import CatchUp, Overlap


class ScheduleTimes(Protocol):
    """The times of one schedule. Two objects with the same times are equal."""

    def __hash__(self) -> int: ...

    @property
    def text(self) -> str:
        """A readable description. Schedules with the same description have the same occurrences."""

    @property
    def zone(self) -> tzinfo:
        """The time zone in which to display the occurrences."""

    def next_occurrence_after(self, moment: float) -> float | None:
        """Return the first occurrence after `moment`, or None if there is none."""

    def latest_occurrence_in_range(self, moment: float, after: float) -> float | None:
        """Return the last occurrence that is later than `after` and not later than `moment`, or None."""


class TimesComparedByDescription:
    """A base class for schedule times that are equal if they have the same type and `text`."""

    __slots__ = ()
    text: Any

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and other.text == self.text

    def __hash__(self) -> int:
        return hash(self.text)


class IntervalTimes(TimesComparedByDescription):
    """Occurrences at a fixed interval, aligned to the Unix epoch."""

    __slots__ = ("_every_ms",)
    zone: tzinfo = UTC

    def __init__(self, every: timedelta) -> None:
        self._every_ms = max(1, round(every.total_seconds() * 1000))

    @property
    def text(self) -> str:
        return f"every {self._every_ms / 1000:g}s"

    def next_occurrence_after(self, moment: float) -> float:
        return (self._intervals_since_epoch(moment) + 1) * self._every_ms / 1000

    def latest_occurrence_in_range(self, moment: float, after: float) -> float | None:
        last = self._intervals_since_epoch(moment) * self._every_ms / 1000
        return last if last > after else None

    def _intervals_since_epoch(self, moment: float) -> int:
        # Allow for floating-point rounding in a stored occurrence.
        return math.floor(moment * 1000 + 0.001) // self._every_ms


class OneOffTime(TimesComparedByDescription):
    """The time of a schedule that runs only once."""

    __slots__ = ("_at", "zone")

    def __init__(self, at: float, zone: tzinfo = UTC) -> None:
        self._at = at
        self.zone = zone

    @property
    def text(self) -> str:
        return f"at {datetime.fromtimestamp(self._at, UTC).isoformat()}"

    def next_occurrence_after(self, moment: float) -> float | None:
        return self._at if moment < self._at else None

    def latest_occurrence_in_range(self, moment: float, after: float) -> float | None:
        return self._at if after < self._at <= moment else None


class TimesWithinDateRange:
    """The occurrences of another schedule between two optional, inclusive bounds."""

    __slots__ = ("_not_after", "_not_before", "_times", "zone")

    def __init__(self, slots: ScheduleTimes, not_before: float | None, not_after: float | None) -> None:
        self._times = slots
        self.zone = slots.zone
        self._not_before = -math.inf if not_before is None else not_before
        self._not_after = math.inf if not_after is None else not_after

    @property
    def text(self) -> str:
        return self._times.text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TimesWithinDateRange) and self._comparison_key == other._comparison_key

    def __hash__(self) -> int:
        return hash(self._comparison_key)

    @property
    def _comparison_key(self) -> tuple[object, ...]:
        return self._times, self._not_before, self._not_after

    def next_occurrence_after(self, moment: float) -> float | None:
        # Start just before the bound, to include an occurrence that is exactly on it.
        occurrence = self._times.next_occurrence_after(max(moment, self._not_before - 0.001))
        return None if occurrence is None or occurrence > self._not_after else occurrence

    def latest_occurrence_in_range(self, moment: float, after: float) -> float | None:
        return self._times.latest_occurrence_in_range(
            min(moment, self._not_after), max(after, self._not_before - 0.001)
        )


class TimesWithBinarySearchForLatest(TimesComparedByDescription):
    """A base class that implements `latest_occurrence_in_range` as a binary search with `next_occurrence_after`."""

    __slots__ = ()

    def next_occurrence_after(self, moment: float) -> float | None:
        """Return the first occurrence after `moment`, or None if there is none."""
        raise NotImplementedError

    def latest_occurrence_in_range(self, moment: float, after: float) -> float | None:
        last, span_s, start = None, 60.0, moment
        while last is None:
            if start <= after:
                return None
            start, span_s = max(after, moment - span_s), span_s * 2
            last = self._next_occurrence_in_range(moment, start)
        end = moment
        while (following := self._next_occurrence_in_range(moment, last)) is not None:
            middle = (last + end) / 2
            later = self._next_occurrence_in_range(moment, middle)
            last, end = (following, middle) if later is None else (later, end)
        return last

    def _next_occurrence_in_range(self, moment: float, after: float) -> float | None:
        found = self.next_occurrence_after(after)
        return None if found is None or found > moment else found


Source = Literal["plan", "code", "django", "stored"]
Arguments = tuple[Sequence[Any], Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class DeclaredSchedule:
    """A schedule from any source.

    Attributes:
        task: The full name of the task.
        slots: The schedule's times, or None if it is disabled or invalid.
        source: Where the schedule is defined.
        options: Options for `apply_async`.
        is_single: Whether the schedule is disabled after it has been sent once.
        since: When to start counting occurrences if no beat has seen the schedule. None means now. 0 also makes a past
            occurrence due after the schedule's time is changed.
        fault: Why the schedule is invalid.
        offset_s: How long after each occurrence its task is sent, because of `jitter`.
        load_arguments: Replaces `args` and `kwargs` for a stored schedule.
    """

    name: str
    task: str
    slots: ScheduleTimes | None
    source: Source = "code"
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    catch_up: CatchUp = "last"
    overlap: Overlap = "allow"
    is_single: bool = False
    since: float | None = field(default=None, compare=False)
    fault: str | None = None
    offset_s: float = 0.0
    load_arguments: Callable[[], Arguments] | None = field(default=None, compare=False)

    def arguments(self) -> Arguments:
        """Return the task's args and kwargs. Raises `CeleriacError` if stored ones cannot be verified or decrypted."""
        return (self.args, self.kwargs) if self.load_arguments is None else self.load_arguments()


def occurrences_after(times: ScheduleTimes | None, moment: float) -> Iterator[float]:
    """Yield the occurrences after `moment` in order. There may be no last one."""
    while times is not None and (following := times.next_occurrence_after(moment)) is not None:
        yield (moment := following)


_MAX_MISSED_COUNT = 10_000
#: Occurrences are whole milliseconds.
_ONE_MILLISECOND_S = 0.001


def last_missed_occurrence(
    slots: ScheduleTimes, catch_up: CatchUp, settled: float, now: float, deadline_s: float
) -> float | None:
    """Return the latest occurrence after `settled` that the `catch_up` policy skips, or None."""
    if catch_up == "all":
        return None
    if catch_up == "none":
        return slots.latest_occurrence_in_range(now - deadline_s, settled)
    newest = slots.latest_occurrence_in_range(now, settled)
    if newest is None:
        return None
    # Send every occurrence that is within the deadline. If there is none, send only the newest.
    is_in_time = now - newest <= deadline_s
    return slots.latest_occurrence_in_range(
        now - deadline_s if is_in_time else newest - _ONE_MILLISECOND_S, settled
    )


@lru_cache(1024)  # schedules with the same slots have missed the same ones
def count_missed_occurrences(slots: ScheduleTimes, settled: float, last: float) -> int:
    """Count the occurrences after `settled` and up to `last`, stopping at 10,000."""
    count, occurrence = 0, settled
    while (
        count < _MAX_MISSED_COUNT
        and (following := slots.next_occurrence_after(occurrence)) is not None
        and following <= last
    ):
        count, occurrence = count + 1, following
    return count
