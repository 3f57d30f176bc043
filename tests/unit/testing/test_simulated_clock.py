"""What one test's clock and beat leave behind."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import freezegun
import pytest
import time_machine

import celeriac
from celeriac.testing import bench, clock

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


def create_nightly_app(folder):
    """Return an app with a schedule at midnight, and the times that its task has read."""
    plan = celeriac.Plan(
        folder=folder, schedules={"nightly": celeriac.Schedule(task="work", cron="0 0 * * *")}
    )
    app = celeriac.create_app(plan)
    times = []

    @app.task(name="work", shared=False)
    def work():
        times.append(datetime.now(UTC))

    return app, times


@pytest.mark.parametrize("real_time", [1799182243.77458, 1799187954.462806, 1799217388.681839])
def test_a_task_sees_its_exact_due_time_whenever_the_test_starts(tmp_path, monkeypatch, real_time):
    app, times = create_nightly_app(tmp_path)
    monkeypatch.setattr(clock, "time", SimpleNamespace(time=lambda: real_time))
    with app, bench(app, tmp_path, "manual") as harness:
        monkeypatch.undo()
        harness.advance("48h")
    assert [moment.time().isoformat() for moment in times] == ["00:00:00"] * 2


@pytest.mark.parametrize("year", [1999, 2024, 2099])
@pytest.mark.parametrize("library", [freezegun.freeze_time, time_machine.travel])
def test_a_schedule_is_sent_at_any_date(tmp_path, year, library):
    app, times = create_nightly_app(tmp_path)
    start = datetime(year, 3, 1, 1, 0, 7, 774580, tzinfo=UTC)
    with app, bench(app, tmp_path, "manual") as harness, library(start, tick=False):
        harness.advance("24h")
    assert times == [datetime(year, 3, 2, tzinfo=UTC)]


def test_an_occurrence_that_expired_in_one_test_runs_in_the_next(tmp_path):
    plan = celeriac.Plan(
        folder=tmp_path,
        tasks={"work": celeriac.Policy(expires=timedelta(minutes=1))},
        schedules={"hourly": celeriac.Schedule(task="work", every="1h")},
    )
    with (
        time_machine.travel(START + timedelta(minutes=30), tick=False) as traveller,
        celeriac.create_app(plan) as app,
    ):
        work = app.task(name="work", shared=False)(do_nothing)
        for name in ("first", "second"):
            (tmp_path / name).mkdir()
        with bench(app, tmp_path / "first", "manual") as harness:
            harness.run()
            traveller.shift(timedelta(minutes=30))
            harness.run(limit=0)
            traveller.shift(timedelta(minutes=2))
            harness.run()
            harness.ran.none()
            expired = harness.sent.one(work)
        traveller.shift(timedelta(minutes=-32))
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
