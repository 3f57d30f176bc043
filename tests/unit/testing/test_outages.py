"""A test can stop the workers, and choose the schedules that fire, while its clock advances."""

from collections import Counter
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest
import time_machine
from celery.schedules import crontab

import celeriac
from celeriac import Operator, Plan, Schedule, create_app
from celeriac.errors import TestingError
from celeriac.testing import bench


@pytest.fixture
def start(tmp_path):
    """Return a function that opens a harness, with a task "work" that notes its argument."""
    with ExitStack() as stack:
        stack.enter_context(time_machine.travel(datetime(2030, 3, 1, 1, 30, tzinfo=UTC), tick=False))

        def start(mode="manual", **schedules):
            app = stack.enter_context(create_app(Plan(name="shop", folder=tmp_path, schedules=schedules)))
            ran = []

            @app.task(name="work", shared=False, lazy=False)
            def work(name):
                ran.append(name)

            return stack.enter_context(bench(app, tmp_path, mode)), ran

        yield start


def hourly(name, **options):
    return Schedule(task="work", every="1h", args=[name], **options)


def test_nothing_runs_or_times_out_while_the_workers_are_stopped(start):
    harness, ran = start()
    work = harness.app.tasks["work"]

    @harness.app.task(name="remind", shared=False, lazy=False)
    def remind():
        try:
            celeriac.receive("paid", timeout="1h")
        except celeriac.EventTimeout:
            ran.append("reminded")

    remind.delay()
    harness.run()
    work.apply_async(["delayed"], countdown=60)
    expiring = work.apply_async(["expired"], expires=60)
    harness.advance("2h", workers=False)
    assert ran == []
    harness.run()
    assert (sorted(ran), expiring.state) == (["delayed", "reminded"], "REVOKED")


@pytest.mark.parametrize("mode", ["manual", "inline"])
def test_schedules_queue_up_while_the_workers_are_stopped(start, mode):
    harness, ran = start(mode, sync=hourly("sync", overlap="allow"))
    harness.advance_to(datetime.now(UTC) + timedelta(hours=3), workers=False)
    assert ran == []
    harness.run()
    assert ran == ["sync"] * 3


@pytest.mark.parametrize("source", ["plan", "stored", "interval", "crontab"])
def test_other_schedules_skip_their_occurrences_and_then_go_on(start, source):
    planned = {"other": hourly("other", overlap="skip", catch_up="all")} if source == "plan" else {}
    harness, ran = start(sync=hourly("sync"), **planned)
    if source == "stored":
        Operator(harness.app).set_schedule("other", hourly("other"))
    elif source != "plan":
        times = 3600 if source == "interval" else crontab(minute=7)
        harness.app.conf.beat_schedule["other"] = {"task": "work", "schedule": times, "args": ["other"]}
    harness.advance("3h", schedules="sy*")
    harness.advance("1h", schedules=[])
    harness.run()
    assert ran == ["sync"] * 3
    harness.advance("2h")
    assert Counter(ran) == {"sync": 5, "other": 2}


@pytest.mark.parametrize(("schedules", "code"), [(["synk"], "TEST-561"), (False, "TEST-560")])
def test_an_unknown_schedule_is_refused(start, schedules, code):
    harness, _ = start(sync=hourly("sync"))
    with pytest.raises(TestingError, match=code):
        harness.advance("1m", schedules=schedules)
