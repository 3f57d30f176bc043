"""What one test's clock and beat leave behind."""

from datetime import UTC, datetime, timedelta

import freezegun
import pytest
import time_machine

import celeriac
from celeriac.testing import bench

START = datetime(2030, 3, 1, tzinfo=UTC)


def do_nothing():
    pass


@pytest.mark.parametrize("mode", ["inline", "manual"])
@pytest.mark.parametrize("library", [freezegun.freeze_time, time_machine.travel])
def test_tests_under_one_fixed_date_each_start_at_that_date(tmp_path, mode, library):
    with library(START, tick=False), celeriac.create_app(celeriac.Plan(folder=tmp_path)) as app:
        with bench(app, tmp_path, mode) as harness:
            harness.advance("3d")
            assert datetime.now(UTC) - START > timedelta(days=2)
        assert abs(datetime.now(UTC) - START) < timedelta(milliseconds=1)


def test_an_occurrence_that_expired_in_one_test_runs_in_the_next(tmp_path):
    plan = celeriac.Plan(
        folder=tmp_path,
        tasks={"work": celeriac.Policy(expires=timedelta(minutes=1))},
        schedules={"hourly": celeriac.Schedule(task="work", every="1h")},
    )
    with (
        time_machine.travel(START + timedelta(minutes=30), tick=False) as clock,
        celeriac.create_app(plan) as app,
    ):
        work = app.task(name="work", shared=False)(do_nothing)
        for name in ("first", "second"):
            (tmp_path / name).mkdir()
        with bench(app, tmp_path / "first", "manual") as harness:
            harness.run()
            clock.shift(timedelta(minutes=30))
            harness.run(limit=0)
            clock.shift(timedelta(minutes=2))
            harness.run()
            harness.ran.none()
            expired = harness.sent.one(work)
        clock.shift(timedelta(minutes=-32))
        with bench(app, tmp_path / "second", "manual") as harness:
            harness.advance("30m")
            harness.ran.one(work, id=expired.id)


def test_a_stored_schedule_does_not_warn_that_beat_is_missing(tmp_path, caplog):
    with (
        celeriac.create_app(celeriac.Plan(folder=tmp_path)) as app,
        bench(app, tmp_path, "manual") as harness,
    ):
        work = app.task(name="work", shared=False)(do_nothing)
        celeriac.Operator(app).set_schedule("daily", celeriac.Schedule(task="work", every="1d"))
        harness.advance("1d")
        harness.ran.one(work)
    assert "no beat is running" not in caplog.text
