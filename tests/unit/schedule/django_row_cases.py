"""Beat with django-celery-beat's tables. These configure Django, so test_own_schedules.py runs them separately."""

import time
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest
import time_machine
from beat_comparison import DATABASE_SCHEDULER, set_up_django
from celery import Celery
from celery.beat import BeatLazyFunc
from celery.schedules import crontab
from django.apps import apps
from django.db import DataError
from kombu import Queue

import celeriac
from celeriac.plan import Beat, Plan, Schedule
from celeriac.schedule.reading import ScheduleReader
from celeriac.schedule.scheduler import Scheduler
from celeriac.system.clock import Clock

set_up_django()
ROWS = apps.get_model("django_celery_beat.PeriodicTask").objects
CRONTABS = apps.get_model("django_celery_beat.CrontabSchedule").objects
CHANGES = apps.get_model("django_celery_beat.PeriodicTasks")
NOON = datetime(2026, 5, 4, 12, 0, 5, tzinfo=UTC)
STEP_S = 10


class Site:
    """A Django site that names `DatabaseScheduler`, and whose beat records its calls."""

    def __init__(self, folder, clock, stack):
        self.folder = folder
        self.clock = clock
        self.stack = stack
        self.beat = None
        self.calls = []

    def start_beat(self, planned=None, **entries):
        app = self.stack.enter_context(Celery("site", broker=f"sqlite:///{self.folder}/broker.db"))
        app.conf.update(beat_scheduler=DATABASE_SCHEDULER, result_expires=None)
        for name, entry in entries.items():
            app.conf.beat_schedule[name] = {"task": name, "schedule": 25, **entry}
        app.send_task = self.record
        lease = Beat(lease=timedelta(hours=1))
        celeriac.adopt(app, Plan(name="site", folder=self.folder, beat=lease, schedules=planned or {}))
        beat = Scheduler(app, clock=Clock(time.time, time.time))
        self.stack.callback(beat.close)
        return beat

    def deploy(self, planned=None, **entries):
        if self.beat is not None:
            self.beat.close()
        self.beat = self.start_beat(planned, **entries)

    def record(self, task, args, kwargs, **options):
        self.calls.append({"task": task, "args": args, "kwargs": kwargs, **options})

    def run(self, seconds=60):
        """Let time pass, and return the names of the tasks that were sent."""
        self.calls.clear()
        for _ in range(seconds // STEP_S):
            while self.beat.tick() == 0:
                pass
            self.clock.shift(STEP_S)
        return {call["task"] for call in self.calls}


@pytest.fixture
def site(tmp_path):
    ROWS.all().delete()
    with time_machine.travel(NOON, tick=False) as clock, ExitStack() as stack:
        yield Site(tmp_path, clock, stack)


def update(name, **columns):
    """Change a row as the admin's bulk actions do, which leaves its `date_changed`."""
    ROWS.filter(name=name).update(**columns)
    CHANGES.update_changed()


def test_entry_keeps_its_options_and_types_and_can_be_edited_in_the_admin(site):
    options = {"expires": 600, "countdown": 3, "time_limit": 7200, "priority": 2}
    site.deploy(report={"args": [{1: (2, 3)}], "options": options})
    site.run()
    assert site.calls[-1].items() >= {**options, "args": [{1: (2, 3)}]}.items()

    update("report", args="[7]", priority=5, expire_seconds=9)
    site.run()
    assert site.calls[-1].items() >= {**options, "args": [7], "priority": 5, "expires": 9}.items()


def test_edit_of_only_the_keyword_arguments_in_the_admin_is_sent(site):
    site.deploy(report={"args": [1], "kwargs": {"pages": 2}})
    site.run()

    update("report", kwargs='{"pages": 3}')
    site.run()

    assert site.calls[-1].items() >= {"args": [1], "kwargs": {"pages": 3}}.items()


@pytest.mark.parametrize("has_row", [False, True])
def test_lazy_argument_is_evaluated_for_each_call(site, has_row):
    if has_row:
        site.deploy(report={"schedule": 3600, "kwargs": {"number": -1}})
    site.deploy(report={"kwargs": {"number": BeatLazyFunc(next, count())}})
    site.run(70)
    assert [call["kwargs"] for call in site.calls] == [{"number": 0}, {"number": 1}]
    assert [row.kwargs for row in ROWS.all()] == ['{"number": -1}'] * has_row


def test_queue_object_is_not_turned_into_text(site):
    site.deploy(report={"options": {"queue": Queue("low")}})
    site.run()
    assert site.calls[-1]["queue"] == Queue("low")


def test_entry_runs_from_the_code_if_the_database_refuses_its_row(site, monkeypatch):
    def refuse(*_, **__):
        raise DataError("value too long")

    monkeypatch.setattr(ROWS.model, "save", refuse)
    site.deploy(report={})
    assert site.run() == {"report"}


@pytest.mark.parametrize("when", [25, crontab()])
def test_created_row_runs_only_while_its_entry_is_in_the_code(site, when):
    for name in ("billing", "invoicing", "billing"):
        site.deploy(**{name: {"schedule": when}})
        assert site.run(10) == set()
        assert site.run(120) == {name}
        assert [row.name for row in ROWS.filter(enabled=True)] == [name]


def test_deploys_respect_the_admins_rows_and_switches(site):
    ROWS.create(name="own", task="own", crontab=CRONTABS.create())
    site.deploy(own={}, off={}, revived={})
    update("off", enabled=False)
    site.deploy()
    assert site.run() == {"own"}
    update("revived", enabled=True)
    site.deploy(off={})
    assert site.run() == {"own", "revived"}


def test_standby_of_another_release_does_not_stop_the_leaders_entries(site):
    site.deploy(billing={})
    site.run()
    standby = site.start_beat(invoicing={})
    assert site.run() == {"billing"}
    site.beat.close()
    site.beat = standby
    assert site.run() == {"invoicing"}


def test_entry_can_move_to_the_plan(site):
    site.deploy(report={})
    site.run()
    site.deploy({"report": Schedule(task="planned", every=timedelta(seconds=20))})
    assert site.run() == {"planned"}


def test_check_of_a_release_knows_that_a_removed_entry_will_stop(site):
    site.deploy(report={})
    reader = ScheduleReader(site.start_beat().app)
    (row,) = reader.read()
    assert row.slots is not None
    assert reader.as_after_restart(row).slots is None


@pytest.mark.parametrize("history", ["was enabled", "was never enabled", "was saved while disabled"])
@pytest.mark.parametrize(("disabled_s", "expected"), [(40, {"daily"}), (90, set()), (400, set())])
def test_daily_row_is_sent_only_if_it_is_enabled_at_its_time(site, history, disabled_s, expected):
    times = CRONTABS.create(hour=12, minute=2)
    ROWS.create(name="daily", task="daily", crontab=times, enabled=history != "was never enabled")
    site.deploy()
    site.run(20)
    update("daily", enabled=False)
    site.run(20)
    if history == "was saved while disabled":
        ROWS.get().save()
    assert site.run(disabled_s) == set()
    update("daily", enabled=True)
    assert site.run() == expected
    site.clock.shift(86_400)
    assert site.run() == {"daily"}
