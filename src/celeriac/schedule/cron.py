"""Cron schedules that handle daylight saving changes.

The rules follow Debian's cron. A time that is skipped runs at the end of the gap, and a time that is repeated runs
the first time. A schedule that runs every hour follows elapsed time instead, so skipped times do not run and
repeated times run twice. Occurrences that fall on the same instant are merged.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta, tzinfo
from weakref import WeakValueDictionary

from celery.schedules import crontab

from celeriac.compat.celery import crontab_fields
from celeriac.schedule.slots import BinarySearchTimes

_ALL_HOURS = (1 << 24) - 1
_DAY = timedelta(days=1)
_DAY_S = 86_400.0
#: How far ahead to search. 29 February can take 40 years to fall on a given weekday.
_HORIZON = 366 * 41 * _DAY


class CronTimes(BinarySearchTimes):
    """The occurrences of a Celery crontab. As in Celery, both the day of the month and the weekday must match.

    Each field is stored as a bit mask, because a beat may hold 100,000 schedules.
    """

    __slots__ = ("__weakref__", "_hours", "_minutes", "_month_days", "_months", "_weekdays", "text", "zone")

    def __init__(self, cron: crontab, zone: tzinfo) -> None:
        self.zone = zone
        self._minutes, self._hours = _to_bitmask(cron.minute), _to_bitmask(cron.hour)
        self._month_days, self._months = _to_bitmask(cron.day_of_month), _to_bitmask(cron.month_of_year)
        self._weekdays = _to_bitmask(cron.day_of_week)
        self.text = _describe_crontab(cron, zone)

    def next_occurrence_after(self, moment: float) -> float | None:
        if self._hours == _ALL_HOURS:
            return self._next_hourly_occurrence(moment)
        slot, shown = moment, self._next_local_time(to_local_time(moment, self.zone))
        # In a repeated hour, the next local time may already have occurred.
        while shown is not None and (slot := to_timestamp(shown, self.zone)) <= moment:
            shown = self._next_local_time(shown)
        return None if shown is None else slot

    def _next_hourly_occurrence(self, moment: float) -> float | None:
        """Return the next occurrence of an hourly schedule, stepping through each UTC offset change."""
        while True:
            wall = to_local_time(moment, self.zone)
            shown = self._next_local_time(wall)
            if shown is None:
                return None
            reach = moment + min((shown - wall).total_seconds(), _DAY_S)
            if _utc_offset_at(reach, self.zone) != _utc_offset_at(moment, self.zone):
                moment = _find_offset_change(moment, reach, self.zone)
                wall = to_local_time(moment, self.zone)
                if self._next_local_time(wall - timedelta(minutes=1)) == wall:
                    return moment
            elif shown - wall <= _DAY:
                return float(round(reach))
            else:
                moment = max(reach, to_timestamp(shown, self.zone) - _DAY_S)

    def _next_local_time(self, wall: datetime) -> datetime | None:
        """Return the next matching local time, ignoring UTC offset changes."""
        day = wall.date()
        if self._matches_day(day):
            minute = _next_set_bit(self._minutes, wall.minute)
            if minute is not None and self._hours >> wall.hour & 1:
                return datetime.combine(day, time(wall.hour, minute))
            hour = _next_set_bit(self._hours, wall.hour)
            if hour is not None:
                return datetime.combine(day, self._first_matching_time_in_hour(hour))
        last = day + _HORIZON
        while (day := day + _DAY) < last:
            if not self._months >> day.month & 1:
                day = (day.replace(day=28) + timedelta(days=4)).replace(day=1) - _DAY
            elif self._matches_day(day):
                return datetime.combine(
                    day, self._first_matching_time_in_hour(_next_set_bit(self._hours, -1) or 0)
                )
        return None

    def _matches_day(self, day: date) -> bool:
        days = (
            self._month_days >> day.day & self._months >> day.month & self._weekdays >> day.isoweekday() % 7
        )
        return bool(days & 1)

    def _first_matching_time_in_hour(self, hour: int) -> time:
        return time(hour, _next_set_bit(self._minutes, -1) or 0)


_shared: WeakValueDictionary[str, CronTimes] = WeakValueDictionary()


def cron_times(cron: crontab, zone: tzinfo) -> CronTimes:
    """Return the occurrences of a crontab. Equal crontabs share one object."""
    text = _describe_crontab(cron, zone)
    slots = _shared.get(text)
    if slots is None:
        slots = _shared[text] = CronTimes(cron, zone)
    return slots


def _describe_crontab(cron: crontab, zone: tzinfo) -> str:
    return " ".join(map(str, (*crontab_fields(cron), zone)))


def to_local_time(moment: float, zone: tzinfo) -> datetime:
    """Convert epoch seconds to a naive local time."""
    return datetime.fromtimestamp(moment, zone).replace(tzinfo=None, fold=0)


def to_timestamp(wall: datetime, zone: tzinfo) -> float:
    """Convert a naive local time to epoch seconds.

    An ambiguous time gives its first occurrence, and a nonexistent time gives the end of the gap.
    """
    first = wall.replace(tzinfo=zone).timestamp()
    if to_local_time(first, zone) == wall:
        return first
    # For a time in a gap, the two folds fall on either side of the offset change.
    early, late = sorted((first, wall.replace(tzinfo=zone, fold=1).timestamp()))
    return _find_offset_change(early, late, zone)


def _find_offset_change(early: float, late: float, zone: tzinfo) -> float:
    """Return the second at which the UTC offset changed between two times."""
    before, low, high = _utc_offset_at(early, zone), math.floor(early), math.ceil(late)
    while high - low > 1:
        middle = (low + high) // 2
        if _utc_offset_at(middle, zone) == before:
            low = middle
        else:
            high = middle
    return float(high)


def _utc_offset_at(moment: float, zone: tzinfo) -> timedelta | None:
    return datetime.fromtimestamp(moment, zone).utcoffset()


def _to_bitmask(numbers: Iterable[int]) -> int:
    return sum(1 << number for number in set(numbers))


def _next_set_bit(bits: int, after: int) -> int | None:
    later = bits >> (after + 1)
    return after + (later & -later).bit_length() if later else None
