"""An event that comes before its `wait_for` is kept until it has released a task."""

from datetime import timedelta

import pytest

import celeriac
from celeriac.testing import bench


def ship():
    return "shipped"


@pytest.fixture
def harness(tmp_path):
    with celeriac.create_app(celeriac.Plan(folder=tmp_path, keep_events=timedelta(days=5))) as app:
        app.task(name="ship", shared=False)(ship)
        with bench(app, tmp_path, "manual") as harness:
            yield harness


def ship_when_paid(harness, timeout=None):
    result = celeriac.wait_for("paid", key=7, then=harness.app.tasks["ship"].s(), timeout=timeout)
    harness.run()
    return result


@pytest.mark.parametrize("value", [None, "card"])
@pytest.mark.parametrize(("age", "is_kept"), [("4d", True), ("6d", False)])
def test_an_unreceived_event_counts_for_keep_events(harness, value, age, is_kept):
    celeriac.tell("paid", key=7, value=value, app=harness.app)
    harness.advance(age)
    assert ship_when_paid(harness).ready() == is_kept


@pytest.mark.parametrize("is_early", [True, False])
def test_an_event_that_has_released_a_task_counts_for_one_more_day(harness, is_early):
    if is_early:
        celeriac.tell("paid", key=7, app=harness.app)
        harness.advance("2d")
    ship_when_paid(harness)
    if not is_early:
        celeriac.tell("paid", key=7, app=harness.app)
    harness.advance("23h")
    assert ship_when_paid(harness).ready()
    harness.advance("2h")
    assert not ship_when_paid(harness).ready()
