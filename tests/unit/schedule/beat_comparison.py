"""Runs Celery's scheduler and Celeriac's through one random history on virtual time, and compares their calls.

    python beat_comparison.py code|rows FOLDER FIRST_SEED COUNT

It needs its own process, because it configures Django. Each known difference is a comment that starts with
"Difference", and a line in docs/how-to/existing-schedules.md.
"""

import json
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any

import django
import time_machine
from celery import Celery
from celery.beat import PersistentScheduler
from celery.schedules import crontab, schedule, solar
from django.conf import settings

import celeriac
from celeriac.plan import Beat, Plan
from celeriac.schedule.scheduler import Scheduler
from celeriac.system.clock import Clock

#: Shortly before a sunset in Berlin. No step falls on a full minute, where the two could round differently.
START = datetime(2026, 5, 4, 18, 10, 7, tzinfo=UTC)
STEP_S, STEPS = 20, 120
NAMES = "abcd"
ZONES = ("UTC", "Europe/Berlin", "Asia/Kathmandu")
MINUTES = ("*", "*/2", "*/7", "25,30", "3")
INTERVALS_S = (5, 20, 50, 90, 400, 1500, 86_400)
OPTIONS = ("queue", "exchange", "routing_key", "priority", "expires", "countdown")
DATABASE_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"


def now() -> datetime:
    return datetime.now(UTC)


class Site:
    """One application with its beat. Both sites draw the same random numbers, so they have the same history."""

    def __init__(self, folder: Path, seed: int, *, is_stock: bool, has_rows: bool) -> None:
        self.folder, self.is_stock, self.has_rows = folder, is_stock, has_rows
        self.random = Random(seed)
        self.zone = self.random.choice(ZONES)
        self.cron_deadline_s = self.random.choice([None, None, 45])
        self.code = {name: self.draw_entry() for name in ("x", "y")}
        self.calls: list[str] = []
        self.history: list[str] = []
        self.beat: Any = None

    def draw_entry(self) -> dict[str, Any]:
        random = self.random
        minute, every_s = random.choice(MINUTES), random.choice(INTERVALS_S)
        kinds: list[Callable[[], Any]] = [
            lambda: every_s,
            lambda: timedelta(seconds=every_s),
            lambda: crontab(minute),
            lambda: solar("sunset", 52.52, 13.4),
        ]
        if not self.has_rows:
            kinds.append(lambda: schedule(timedelta(minutes=3), relative=True))
        # Difference: Celery drops the options for which a row has no column.
        expiry = "expire_seconds" if self.has_rows else "expires"
        options = random.choice([{}, {"queue": "low", "priority": 3}, {expiry: 30, "headers": {"a": 1}}])
        return {"schedule": random.choice(kinds), "args": (random.randrange(99),), "options": options}

    def start_beat(self) -> None:
        app = self.app = Celery("site", broker=f"sqlite:///{self.folder}/broker.db")
        app.conf.update(timezone=self.zone, beat_cron_starting_deadline=self.cron_deadline_s)
        # Difference: without this, Celery repeats after a kill what it has sent since it last saved its state.
        app.conf.beat_sync_every = 1
        if self.is_stock:
            app.conf.broker_url = "memory://"
        elif self.has_rows:
            app.conf.beat_scheduler = DATABASE_SCHEDULER
        app.send_task = self.record  # type: ignore[method-assign]
        for name, entry in self.code.items():
            options, when = json.loads(json.dumps(entry["options"])), entry["schedule"]()
            if name == "y":
                app.add_periodic_task(when, app.signature("note", entry["args"]), name=name, **options)
            else:
                app.conf.beat_schedule[name] = {**entry, "task": "note", "schedule": when, "options": options}
        if not self.is_stock:
            plan = Plan(name="site", folder=self.folder, beat=Beat(lease=timedelta(hours=1)))
            celeriac.adopt(app, plan)
            self.beat = Scheduler(app, clock=Clock(time.time, time.time))
            if self.has_rows:
                keep_rows_of_removed_entries()
        elif self.has_rows:
            self.beat = start_database_scheduler(app)
        else:
            self.beat = start_persistent_scheduler(app, self.folder)

    def stop_beat(self) -> None:
        if self.beat is not None:
            self.beat.close()
            self.app.close()
            self.beat = None

    def record(self, task: str, args: Any, kwargs: Any, **options: Any) -> None:
        headers = {key: value for key, value in options.get("headers", {}).items() if "celeriac" not in key}
        headers.pop("celery_beat_task", None)  # Older versions of Celery do not set it.
        given = {name: options[name] for name in OPTIONS if options.get(name) is not None}
        call = json.dumps([task, list(args), kwargs, given, headers], sort_keys=True, default=str)
        self.calls.append(f"{now():%d %H:%M:%S} {call}")

    def tick(self) -> None:
        if self.is_stock:
            # Celery sleeps until the time that it has computed, whereas this clock moves in steps.
            for entry in list(self.beat.schedule.values()):
                if entry.is_due()[0]:
                    following = self.beat.reserve(entry)
                    self.beat.apply_entry(entry)
                    self.beat.schedule[entry.name] = following
                    self.beat.sync()
                    if self.has_rows and following.model.one_off:
                        following.is_due()  # Its next tick disables the row.
        else:
            while self.beat.tick() == 0:
                pass

    def release(self) -> None:
        name = self.random.choice("xyz")
        entry, change = self.draw_entry(), self.random.choice(["all", "call", "remove"])
        if change == "remove":
            self.code.pop(name, None)
        elif change == "call" and name in self.code:
            self.code[name] |= {"args": entry["args"], "options": entry["options"]}
        else:
            self.code[name] = entry
        self.history.append(f"{now():%d %H:%M:%S} release: {change} {name} {entry['schedule']()!r}")

    def run(self, clock: Any) -> None:
        self.start_beat()
        clock.shift(1)  # DatabaseScheduler misses an edit at the very instant of its own start.
        for _ in range(STEPS):
            event = self.random.random()
            if event < 0.08:
                self.stop_beat()
                outage_s = self.random.choice([0, 2, 10, 60, 4400]) * STEP_S
                clock.shift(outage_s)
                self.history.append(f"{now():%d %H:%M:%S} restart after {outage_s} s")
                if event < 0.04:
                    self.release()
                self.start_beat()
            elif event < 0.35 and self.has_rows:
                self.history.append(f"{now():%d %H:%M:%S} {edit_row(self)}")
            self.tick()
            clock.shift(STEP_S)
        self.stop_beat()


def has_fixed_times(when: Any) -> bool:
    return isinstance(when, crontab | solar)


def ignore_earlier_times(last_run_at: datetime | None, changed_at: datetime) -> datetime:
    """Difference: Celery sends a changed crontab at once, for a time that had passed before the change."""
    return max(last_run_at or changed_at, changed_at)


def keep_rows_of_removed_entries() -> None:
    """Difference: Celery keeps sending an entry that has left the code."""
    from django_celery_beat.models import PeriodicTask

    PeriodicTask.objects.update(description="")


def start_persistent_scheduler(app: Celery, folder: Path) -> Any:
    class Stock(PersistentScheduler):
        def merge_inplace(self, entries: Any) -> None:
            before = {name: entry.schedule for name, entry in self.schedule.items()}
            super().merge_inplace(entries)
            for name, entry in self.schedule.items():
                if has_fixed_times(entry.schedule) and repr(before.get(name)) != repr(entry.schedule):
                    entry.last_run_at = ignore_earlier_times(entry.last_run_at, now() - timedelta(minutes=1))

    return Stock(app, schedule_filename=str(folder / "schedule"))


def start_database_scheduler(app: Celery) -> Any:
    from django.db.models import Q
    from django_celery_beat.models import PeriodicTask
    from django_celery_beat.schedulers import DatabaseScheduler

    class Stock(DatabaseScheduler):
        def _get_crontab_exclude_query(self) -> Any:
            # Difference: Celery sends a missed crontab only within two hours of its hour.
            return Q(pk__in=[])

    before = {row.name: row for row in PeriodicTask.objects.all()}
    Stock(app)._finalize.cancel()
    for row in PeriodicTask.objects.filter(name__in=before):
        rows, old = PeriodicTask.objects.filter(pk=row.pk), before[row.name]
        if row.interval is None:
            # Difference: Celery loses the first run of an entry's crontab if beat is down at that time.
            rows.update(date_changed=old.date_changed)
        if row.enabled and has_fixed_times(row.schedule) and row.scheduler != old.scheduler:
            changed_at = now() - timedelta(minutes=1)
            rows.update(last_run_at=ignore_earlier_times(row.last_run_at or old.date_changed, changed_at))
    beat = Stock(app, lazy=True)
    beat._finalize.cancel()
    # It would miss an edit between its first two reads, which follow each other at once in a real beat.
    assert beat.schedule is beat.schedule
    return beat


def draw_times(random: Random) -> dict[str, Any]:
    from django_celery_beat import models

    kind = random.choice(["interval", "interval", "crontab", "crontab", "solar", "clocked"])
    fields: dict[str, Any] = {
        "interval": {"every": random.choice(INTERVALS_S), "period": "seconds"},
        "crontab": {
            "minute": random.choice(MINUTES),
            "hour": random.choice(["*", "*", "20", "0-18"]),
            "timezone": random.choice(ZONES),
        },
        "solar": {"event": "sunset", "latitude": "52.52", "longitude": "13.4"},
        "clocked": {"clocked_time": now() + timedelta(seconds=random.choice([-500, 30, 130]))},
    }[kind]
    found, _ = getattr(models, f"{kind.title()}Schedule").objects.get_or_create(**fields)
    found.refresh_from_db()
    one_off = kind == "clocked" or random.random() < 0.2
    return {
        "interval": None,
        "crontab": None,
        "solar": None,
        "clocked": None,
        kind: found,
        "one_off": one_off,
    }


def draw_call(random: Random) -> dict[str, Any]:
    expiry = random.choice([{}, {}, {"expire_seconds": 30}, {"expires": now() + timedelta(seconds=210)}])
    return {
        "args": json.dumps([random.randrange(99)]),
        "kwargs": random.choice(["{}", '{"days": 365}']),
        "headers": random.choice(["{}", '{"tenant": 7}']),
        "queue": random.choice([None, "low"]),
        "exchange": random.choice([None, "site"]),
        "routing_key": random.choice([None, "key"]),
        "priority": random.choice([None, 0, 6]),
        "expires": None,
        "expire_seconds": None,
        **expiry,
    }


def edit_row(site: Site) -> str:
    """Create, change or delete a row as the admin does, and describe that."""
    from django_celery_beat.models import PeriodicTask

    random = site.random
    name = random.choice(NAMES + "x")
    row = PeriodicTask.objects.filter(name=name).first()
    change = random.choice(["times", "call", "start", "last run", "toggle", "toggle", "delete", "recreate"])
    times, call = draw_times(random), draw_call(random)
    start = {"start_time": random.choice([None, *(now() + timedelta(seconds=it) for it in (-900, 50, 310))])}
    last_run = {"last_run_at": random.choice([None, now() - timedelta(seconds=random.choice([70, 3000]))])}
    if row is not None and change in ("delete", "recreate"):
        row.delete()
        if change == "delete":
            return f"delete {name}"
        row = None
    if row is None:
        row, fields = PeriodicTask(name=name, task="note"), {**times, **call, **start, **last_run}
    elif change == "last run" and any(
        f'"periodic_task_name": "{name}"' in it and it > f"{now() - timedelta(seconds=200):%d %H:%M:%S}"
        for it in site.calls
    ):
        return "nothing"  # Celery may or may not overwrite it.
    else:
        toggle = {"enabled": not row.enabled}
        fields = {"times": times, "call": call, "start": start, "last run": last_run, "toggle": toggle}[
            change
        ]
    before = row.scheduler if row.pk else None
    for key, value in fields.items():
        setattr(row, key, value)
    is_retimed = before is not None and (before != row.scheduler or "enabled" in fields)
    if site.is_stock and is_retimed and row.enabled and row.last_run_at and has_fixed_times(row.schedule):
        row.last_run_at = ignore_earlier_times(row.last_run_at, now())
    row.save()
    return f"{name}: {change} {fields}"


def respect_start_times_of_crontabs() -> None:
    """Difference: Celery sends a crontab or solar row soon after its `start_time`, whatever its own times are."""
    from django_celery_beat.schedulers import ModelEntry

    original = ModelEntry.__init__

    def initialize(self: Any, model: Any, app: Any = None) -> None:
        last_run_at = model.last_run_at or model.date_changed
        original(self, model, app)
        if model.start_time and has_fixed_times(self.schedule):
            self.last_run_at = ignore_earlier_times(last_run_at, model.start_time)

    ModelEntry.__init__ = initialize


def set_up_django() -> None:
    from django.core.management import call_command

    settings.configure(
        USE_TZ=True,
        INSTALLED_APPS=["django_celery_beat"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        MIGRATION_MODULES={"django_celery_beat": None},
    )
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    respect_start_times_of_crontabs()


def run_site(folder: Path, seed: int, *, is_stock: bool, has_rows: bool) -> Site:
    folder.mkdir(parents=True)
    if has_rows:
        from django_celery_beat.models import PeriodicTask

        PeriodicTask.objects.all().delete()
    site = Site(folder, seed, is_stock=is_stock, has_rows=has_rows)
    with time_machine.travel(START, tick=False) as clock:
        site.run(clock)
    return site


def main(kind: str, folder: str, first_seed: str, count: str) -> int:
    has_rows, failures, total = kind == "rows", 0, 0
    if has_rows:
        set_up_django()
    for seed in range(int(first_seed), int(first_seed) + int(count)):
        stock, ours = (
            run_site(Path(folder, f"{seed}-{is_stock}"), seed, is_stock=is_stock, has_rows=has_rows)
            for is_stock in (True, False)
        )
        total += len(stock.calls)
        if sorted(stock.calls) != sorted(ours.calls):
            failures += 1
            lines = [f"{call} ONLY CELERY" for call in stock.calls if call not in ours.calls]
            lines += [f"{call} ONLY CELERIAC" for call in ours.calls if call not in stock.calls]
            first = min(lines, default="a duplicate")
            print(f"seed {seed}", *(it for it in stock.history if it[:11] <= first[:11]), first, sep="\n  ")
    print(f"{total} calls")
    return failures


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
