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
