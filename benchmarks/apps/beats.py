"""An app with many schedules, for each benchmarked scheduler.

BENCH_DUE schedules (500) are due together at BENCH_DUE_AT, the last schedule is due every second, and the rest are
daily schedules in another month. For schedulers that read a database, store them with `python -m
benchmarks.apps.beats rest` and then `due`.

BENCH_BEAT selects the scheduler, BENCH_SCHEDULES is the number of schedules, and BENCH_EVERY is the
interval of the 500. BENCH_DUE_AT is a multiple of that interval, so they are due then whether a scheduler
counts from the last run or from the Unix epoch.
"""

import json
import os
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, NamedTuple

from celery import Celery
from celery.schedules import crontab, schedule

from benchmarks.apps import redis_url

DUE = int(os.environ.get("BENCH_DUE", "500"))
KIND, COUNT = os.environ["BENCH_BEAT"], int(os.environ["BENCH_SCHEDULES"])
EVERY_S = int(os.environ["BENCH_EVERY"])
LAST_RUN_AT = datetime.fromtimestamp(int(os.environ["BENCH_DUE_AT"]) - EVERY_S, UTC)
MONTH = (datetime.now(UTC).month + 5) % 12 + 1
_DAY = 1440

if KIND.endswith("django"):
    import django
    from django.conf import settings

    settings.configure(
        USE_TZ=True,
        INSTALLED_APPS=["django.contrib.contenttypes", "django_celery_beat"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "beats.db"}},
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    )
    django.setup()

if KIND.startswith("ours"):
    import celeriac

    app = celeriac.create_app(os.environ["BENCH_PLAN"])
else:
    app = Celery("bench", broker=redis_url(0))
    app.conf.redbeat_redis_url = redis_url(2)
    if KIND == "redbeat" and "BENCH_DUE" in os.environ:
        # Celeriac's default lease. By default, RedBeat's successor would wait for 25 minutes.
        app.conf.redbeat_lock_timeout, app.conf.beat_max_loop_interval = 10, 1
app.conf.task_ignore_result = True


class ScheduleSpec(NamedTuple):
    """A schedule, independent of where it is stored."""

    name: str
    clock: Any
    queue: str


def rest() -> Iterator[ScheduleSpec]:
    """Yield the schedules that are not due during the benchmark."""
    daily = [
        crontab(minute=str(value % 60), hour=str(value // 60), month_of_year=str(MONTH), app=app)
        for value in range(_DAY)
    ]
    for number in range(COUNT - DUE - 1):
        yield ScheduleSpec(f"daily-{number}", daily[number % _DAY], "default")


def due() -> Iterator[ScheduleSpec]:
    """Yield the schedules that are due together, then the one that is due every second."""
    every = schedule(timedelta(seconds=EVERY_S), app=app)
    for number in range(DUE):
        yield ScheduleSpec(f"due-{number}", every, "due")
    yield ScheduleSpec("probe", schedule(timedelta(seconds=1), app=app), "probe")


def entries() -> dict[str, dict[str, Any]]:
    """Return the schedules as a `beat_schedule` setting."""
    return {
        spec.name: {
            "task": "bench.noop",
            "schedule": spec.clock,
            "args": (spec.name,),
            "options": {"queue": spec.queue},
            "last_run_at": LAST_RUN_AT,
        }
        for spec in (*rest(), *due())
    }


def store_in_tables(specs: Iterable[ScheduleSpec]) -> None:
    """Store schedules in django-celery-beat's tables."""
    from django.core.management import call_command
    from django_celery_beat.models import CrontabSchedule, IntervalSchedule, PeriodicTask, PeriodicTasks

    call_command("migrate", verbosity=0)
    stored: dict[int, Any] = {}
    rows = []
    for spec in specs:
        kind, column = (
            (CrontabSchedule, "crontab")
            if isinstance(spec.clock, crontab)
            else (IntervalSchedule, "interval")
        )
        if id(spec.clock) not in stored:
            stored[id(spec.clock)] = kind.from_schedule(spec.clock)
            stored[id(spec.clock)].save()
        row = PeriodicTask(name=spec.name, task="bench.noop", args=json.dumps([spec.name]), queue=spec.queue)
        row.last_run_at = row.date_changed = LAST_RUN_AT
        setattr(row, column, stored[id(spec.clock)])
        rows.append(row)
    PeriodicTask.objects.bulk_create(rows, batch_size=500)
    PeriodicTasks.update_changed()


def store_in_redis(specs: Iterable[ScheduleSpec]) -> None:
    """Store schedules in RedBeat's format, using one pipeline."""
    from redbeat import RedBeatSchedulerEntry
    from redbeat.decoder import RedBeatJSONEncoder
    from redis import Redis

    with Redis.from_url(redis_url(2)) as client, client.pipeline(transaction=False) as pipe:
        for spec in specs:
            entry = RedBeatSchedulerEntry(
                spec.name,
                "bench.noop",
                spec.clock,
                [spec.name],
                options={"queue": spec.queue},
                last_run_at=LAST_RUN_AT,
                app=app,
            )
            fields = ("name", "task", "args", "kwargs", "options", "schedule", "enabled")
            fields_by_name = {
                "definition": {field: getattr(entry, field) for field in fields},
                "meta": {"last_run_at": LAST_RUN_AT},
            }
            pipe.hset(
                entry.key,
                mapping={
                    key: json.dumps(value, cls=RedBeatJSONEncoder) for key, value in fields_by_name.items()
                },
            )
            pipe.zadd(app.redbeat_conf.schedule_key, {entry.key: entry.score})
        pipe.execute()


def store_in_celeriac(specs: Iterable[ScheduleSpec]) -> None:
    """Store schedules as `Operator.set_schedule` does, but in batches."""
    from celeriac.coordination import open_coordination
    from celeriac.schedule.definitions import declare_definition, encode_definition
    from celeriac.schedule.ledger import ScheduleState
    from celeriac.schedule.stored import StoredSchedules

    def entry(spec: ScheduleSpec) -> ScheduleState:
        times: dict[str, Any] = (
            {"cron": f"{min(spec.clock.minute)} {min(spec.clock.hour)} * {MONTH} *"}
            if isinstance(spec.clock, crontab)
            else {"every": spec.clock.run_every}
        )
        planned = celeriac.Schedule(task="bench.noop", args=(spec.name,), queue=spec.queue, **times)
        definition = encode_definition(app, spec.name, planned, 0.0)
        slots = declare_definition(app, spec.name, definition).slots
        assert slots is not None
        return ScheduleState(text=slots.text, settled=LAST_RUN_AT.timestamp(), definition=definition)

    plan, remaining = app.celeriac.plan, iter(specs)
    stored = StoredSchedules(open_coordination(plan.coordination), plan.name)
    while batch := list(islice(remaining, 500)):
        stored.write({spec.name: lambda _, spec=spec: entry(spec) for spec in batch})  # type: ignore[misc]


if __name__ == "__main__":
    store = {"redbeat": store_in_redis, "ours-stored": store_in_celeriac}.get(KIND, store_in_tables)
    store(due() if sys.argv[1] == "due" else rest())
elif KIND in ("stock", "ours"):
    app.conf.beat_schedule = entries()
