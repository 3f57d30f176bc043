"""The next time of a cron expression, beside every minute looked through and beside Celery's own answer."""

import random
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.schedules import crontab

from celeriac.schedule.cron import CronTimes

#: a zone, and moments shortly before its clocks are changed: by an hour, by half of one, at midnight
CHANGES = [
    ("Europe/Berlin", "2026-03-29T01:00", "2026-10-25T01:00"),
    ("America/New_York", "2026-03-08T07:00", "2026-11-01T06:00"),
    ("Australia/Lord_Howe", "2026-10-03T15:30", "2026-04-04T15:00"),
    ("America/Havana", "2026-03-08T05:00", "2026-11-01T05:00"),
    ("Asia/Kathmandu", "2026-03-08T05:00", "2026-11-01T05:00"),
]


def expression(draw: random.Random) -> crontab:
    """Draw an expression: often of every hour, now and then of some days only."""

    def field(first: int, last: int, every: float) -> str:
        if draw.random() < every:
            return "*"
        kind, low = draw.randrange(4), draw.randint(first, last)
        high = draw.randint(low, last)
        if kind == 0:
            return f"*/{draw.randint(2, max(2, last // 2))}"
        return (str(low), f"{low}-{high}", f"{low},{high}")[kind - 1]

    return crontab(
        minute=field(0, 59, 0.2),
        hour=field(0, 23, 0.4),
        day_of_month=field(1, 28, 0.8),
        month_of_year=field(1, 12, 0.9),
        day_of_week=field(0, 6, 0.8),
    )


def all_between(cron: crontab, zone: ZoneInfo, begin: datetime, end: datetime) -> set[float]:
    """Look at every minute that the clocks show or skip, one by one."""

    def is_on(wall: datetime) -> bool:
        return (
            wall.minute in cron.minute
            and wall.hour in cron.hour
            and wall.day in cron.day_of_month
            and wall.month in cron.month_of_year
            and wall.isoweekday() % 7 in cron.day_of_week
        )

    found, seen = set(), set()
    moment, offset = begin, begin.astimezone(zone).utcoffset()
    while moment <= end:
        wall = moment.astimezone(zone)
        jumped = wall.utcoffset() - offset  # type: ignore[operator]
        shown = wall.replace(tzinfo=None, fold=0)
        if len(cron.hour) == 24:
            if is_on(shown):
                found.add(moment.timestamp())
        else:
            skipped = [
                shown - timedelta(minutes=back) for back in range(1, int(jumped.total_seconds() / 60) + 1)
            ]
            if any(is_on(each) for each in skipped) or (is_on(shown) and shown not in seen):
                found.add(moment.timestamp())
            seen.add(shown)
        offset = wall.utcoffset()
        moment += timedelta(minutes=1)
    return found


@pytest.mark.full(except_for=["0", "1"])
@pytest.mark.parametrize("seed", range(20))
def test_occurrences_around_a_clock_change_match_a_scan_of_every_minute(seed: int) -> None:
    draw = random.Random(seed)
    for zone_name, *changes in CHANGES:
        zone, cron = ZoneInfo(zone_name), expression(draw)
        slots = CronTimes(cron, zone)
        for change in changes:
            around = datetime.fromisoformat(change).replace(tzinfo=UTC)
            # From before, so that what an hour shows first is known when it comes again.
            begin, end = around - timedelta(hours=draw.randint(3, 40)), around + timedelta(hours=30)
            expected = sorted(all_between(cron, zone, begin - timedelta(hours=3), end))
            expected = [each for each in expected if each > begin.timestamp()]
            found, moment = [], begin.timestamp()
            while (
                following := slots.next_occurrence_after(moment)
            ) is not None and following <= end.timestamp():
                found.append(following)
                moment = following
            assert found == expected, (slots.text, change)
            for early, late in zip([begin.timestamp(), *expected], expected, strict=False):
                between = (early + late) / 2
                assert slots.next_occurrence_after(between) == late
                assert slots.latest_occurrence_in_range(late, begin.timestamp()) == late
                assert slots.latest_occurrence_in_range(late - 0.5, begin.timestamp()) == (
                    early if early in expected else None
                )


@pytest.mark.parametrize("seed", range(20))
def test_the_next_slot_is_the_one_that_celery_would_send(seed: int) -> None:
    """Where no clock is changed on the way: there the rules differ, and ours is proved above."""
    draw = random.Random(1000 + seed)
    app = Celery("cron", set_as_current=False)
    compared = 0
    while compared < 60:
        zone = ZoneInfo(draw.choice(CHANGES)[0])
        app.conf.timezone = zone.key
        app.__dict__.pop("timezone", None)
        cron = expression(draw)
        now = datetime.fromtimestamp(draw.uniform(1.7e9, 1.9e9), zone)
        cron.app, cron.nowfun = app, lambda now=now: now
        ours = CronTimes(cron, zone).next_occurrence_after(now.timestamp())
        assert ours is not None
        slot = datetime.fromtimestamp(ours, zone)
        days = (slot.date() - now.date()).days + 2
        if len({(now + timedelta(days=day)).utcoffset() for day in range(-1, days)}) > 1:
            continue
        compared += 1
        theirs = now + cron.remaining_estimate(now)
        assert abs(theirs.timestamp() - ours) < 0.001, (CronTimes(cron, zone).text, now)
        cron.nowfun = lambda slot=slot: slot - timedelta(seconds=1)
        assert not cron.is_due(now).is_due or slot - now < timedelta(seconds=1)
        cron.nowfun = lambda slot=slot: slot
        assert cron.is_due(now).is_due
