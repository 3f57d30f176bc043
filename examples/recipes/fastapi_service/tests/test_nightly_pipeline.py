from datetime import UTC, datetime, timedelta

import pytest
import time_machine
from service import stand_ins
from service.nightly_pipeline import load_sales

pytestmark = pytest.mark.celeriac("manual")


@pytest.fixture(autouse=True)
def clock():
    """Start ten minutes before the run of 2 March."""
    with time_machine.travel(datetime(2030, 3, 2, 2, 50, tzinfo=UTC), tick=False) as clock:
        yield clock


def reported():
    return [request.path for request in stand_ins.received("accounting.test")]


def test_a_failed_night_runs_again_once(celeriac_bench, operator):
    stand_ins.fail("shop.test")
    celeriac_bench.advance("2h")
    stand_ins.restore("shop.test")
    celeriac_bench.advance("24h")
    assert reported() == ["/days/2030-03-02"]

    for _ in range(2):
        operator.backfill_schedule("nightly", "2030-03-02", "2030-03-03")
        celeriac_bench.run()
    assert reported() == ["/days/2030-03-02", "/days/2030-03-01"]


def test_a_replay_continues_with_its_own_day(celeriac_bench, celeriac_letters):
    stand_ins.fail("accounting.test")
    celeriac_bench.advance("23h")
    stand_ins.restore("accounting.test")
    celeriac_letters.replay(load_sales)
    celeriac_bench.run()
    assert reported() == ["/days/2030-03-01"]
    assert len(stand_ins.received("shop.test")) == 1


def test_missed_nights_are_caught_up(celeriac_bench, clock):
    celeriac_bench.run()
    clock.shift(timedelta(days=2))
    celeriac_bench.advance("1m")
    assert reported() == ["/days/2030-03-01", "/days/2030-03-02"]


def test_run_now_loads_yesterday(celeriac_bench):
    load_sales.delay()
    celeriac_bench.run()
    assert reported() == ["/days/2030-03-01"]
