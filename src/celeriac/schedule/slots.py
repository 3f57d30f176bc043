"""A schedule's occurrences: the times at which it sends its task, in epoch seconds.

Occurrences are computed only from the schedule and its ledger entry, so all beats agree on them.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Any, Literal, NamedTuple, Protocol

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

    __slots__ = ("_every_ms", "every")
    zone: tzinfo = UTC

    def __init__(self, every: timedelta) -> None:
        self.every = every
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


class ElapsedTimes(IntervalTimes):
    """Occurrences at a fixed interval after the last run, as in Celery. Without one, they are aligned to the epoch."""

    __slots__ = ("_last_run_ms",)

    def __init__(self, every: timedelta, last_run: float = 0.0) -> None:
        super().__init__(every)
        self._last_run_ms = round(last_run * 1000)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ElapsedTimes) and self._comparison_key == other._comparison_key

    def __hash__(self) -> int:
        return hash(self._comparison_key)

    @property
    def _comparison_key(self) -> tuple[int, int]:
        return self._every_ms, self._last_run_ms

    def counted_from(self, last_run: float) -> ElapsedTimes:
        """Return the same interval, with another last run."""
        return ElapsedTimes(self.every, last_run)

    def next_occurrence_after(self, moment: float) -> float:
        return self._occurrence(self._intervals_since_last_run(moment) + 1)

    def latest_occurrence_in_range(self, moment: float, after: float) -> float | None:
        count = self._intervals_since_last_run(moment)
        return self._occurrence(count) if count and self._occurrence(count) > after else None

    def _occurrence(self, number: int) -> float:
        return (self._last_run_ms + number * self._every_ms) / 1000

    def _intervals_since_last_run(self, moment: float) -> int:
        return max(0, (math.floor(moment * 1000 + 0.001) - self._last_run_ms) // self._every_ms)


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


def without_date_range(times: ScheduleTimes) -> ScheduleTimes:
    """Return the occurrences that a date range restricts, or `times` itself if it has no range."""
    return times._times if isinstance(times, TimesWithinDateRange) else times


def is_counted_from_last_run(times: ScheduleTimes) -> bool:
    """Return whether these are the times of an interval that counts from its last run."""
    return isinstance(without_date_range(times), ElapsedTimes)


def count_from(times: ScheduleTimes, last_run: float) -> ScheduleTimes:
    """Return the occurrences of a schedule that last ran at `last_run`."""
    if isinstance(times, TimesWithinDateRange):
        return TimesWithinDateRange(count_from(times._times, last_run), times._not_before, times._not_after)
    return times.counted_from(last_run) if isinstance(times, ElapsedTimes) else times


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


class RowState(NamedTuple):
    """The primary key, `last_run_at`, `date_changed` and `start_time` of a row of django-celery-beat."""

    pk: int
    last_run_at: float | None
    saved_at: float
    starts_at: float | None

    @property
    def is_written_by_beat(self) -> bool:
        """Whether the row's last change was the record of a run, which sets both times to the same value."""
        return self.last_run_at == self.saved_at


@dataclass(frozen=True, slots=True)
class DeclaredSchedule:
    """A schedule from any source.

    Attributes:
        task: The full name of the task.
        slots: The schedule's times, or None if it is disabled or invalid.
        source: Where the schedule is defined.
        options: Options for `apply_async`.
        is_single: Whether the schedule is disabled after it has been sent once.
        since: The `last_run_at` of its entry in the code.
        stock_run: Its last run in the file of Celery's `PersistentScheduler`.
        row: The state of its row in django-celery-beat's tables.
        is_copy: Whether beat has created that row for an entry in the code.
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
    stock_run: float | None = field(default=None, compare=False)
    row: RowState | None = None
    is_copy: bool = False
    fault: str | None = None
    offset_s: float = 0.0
    load_arguments: Callable[[], Arguments] | None = field(default=None, compare=False)

    @property
    def is_own(self) -> bool:
        """Whether the application declares it through Celery, so that Celery's timing rules apply."""
        return self.source in ("code", "django")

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
