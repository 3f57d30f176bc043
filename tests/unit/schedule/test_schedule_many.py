"""A beat with many schedules: what it does, and what it costs."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.schedules import crontab

import celeriac
from celeriac.plan import Beat, Plan
from celeriac.schedule.reading import read_enabled_schedules
from celeriac.schedule.scheduler import Scheduler
from celeriac.system.clock import Clock
from support.messages import take_all

START = 1_790_000_000.0
MANY = 3000


class Time:
    """The clock of one beat, moved by hand."""

    now = START

    @property
    def clock(self) -> Clock:
        return Clock(wall=lambda: self.now, steady=lambda: self.now - START + 1000)


@pytest.fixture
def beat(tmp_path: Path) -> Iterator[Callable[..., tuple[Scheduler, Time]]]:
    made: list[Any] = []

    def start(**conf: Any) -> tuple[Scheduler, Time]:
        plan = Plan(
            name="shop",
            broker=f"sqlite:///{tmp_path / 'broker.db'}",
            state=f"sqlite:///{tmp_path / 'state.db'}",
            folder=tmp_path,
            beat=Beat(lease=timedelta(hours=1)),
        )
        app, time = celeriac.create_app(plan, **conf), Time()
        scheduler = Scheduler(app, clock=time.clock)
        made.extend((scheduler, app))
        return scheduler, time

    yield start
    for each in made:
        each.close()


def work_off(scheduler: Scheduler) -> int:
    """Tick until nothing is due; give how many ticks that took."""
    for ticks in range(1, 100):
        if scheduler.tick() > 0:
            return ticks
    raise AssertionError("there is always something due")


def slots_sent(app: Celery) -> list[str]:
    """Name the schedules whose tasks have reached the broker since last asked."""
    return sorted(message.headers["celeriac-schedule"] for message in take_all(app))


@pytest.mark.slow
@pytest.mark.full
def test_schedules_that_are_due_together_are_sent_together(beat: Callable[..., Any]) -> None:
    declared = {
        f"{number:04}": {
            "task": "shop.note",
            "schedule": 60.0 if number < 700 else crontab(minute="0", hour="3"),
        }
        for number in range(MANY)
    }
    scheduler, time = beat(beat_schedule=declared)
    work_off(scheduler)
    steps = []
    write = scheduler._store.compare_and_swap_many
    scheduler._store.compare_and_swap_many = lambda changes, **others: (
        steps.append(len(changes)) or write(changes, **others)
    )
    time.now += 60
    assert work_off(scheduler) <= 3
    assert slots_sent(scheduler.app) == sorted(declared)[:700]
    assert [each for each in steps if each] == [500, 500, 200, 200], "picked and settled, all that fit a step"


def test_unsendable_schedule_does_not_block_the_others(beat: Callable[..., Any]) -> None:
    declared: dict[str, Any] = {
        f"{number:04}": {"task": "shop.note", "schedule": 60.0, "args": (number,)} for number in range(20)
    }
    declared["0007"]["args"] = (object(),)
    scheduler, time = beat(beat_schedule=declared)
    work_off(scheduler)
    time.now += 60
    work_off(scheduler)
    assert slots_sent(scheduler.app) == sorted(declared.keys() - {"0007"})


def test_entries_changed_at_runtime_are_picked_up(beat: Callable[..., Any]) -> None:
    scheduler, time = beat(beat_schedule={"old": {"task": "shop.note", "schedule": 60.0}})
    work_off(scheduler)
    scheduler.add(name="new", task="shop.note", schedule=60.0)
    work_off(scheduler)
    time.now += 60
    work_off(scheduler)
    assert slots_sent(scheduler.app) == ["new", "old"]
    del scheduler.schedule["old"]
    work_off(scheduler)
    time.now += 60
    work_off(scheduler)
    assert slots_sent(scheduler.app) == ["new"]


@pytest.mark.parametrize(
    "backend, is_cleaned", [("db+sqlite:///{}/results.db", True), ("sqlite:///{}/results.db", False)]
)
def test_the_cleanup_of_results_is_scheduled_where_the_backend_needs_it(
    beat: Callable[..., Any], tmp_path: Path, backend: str, is_cleaned: bool
) -> None:
    own = {"report": {"task": "shop.note", "schedule": 60.0}}
    scheduler, time = beat(beat_schedule=own, result_backend=backend.format(tmp_path))
    cleanup = {"celery.backend_cleanup"} if is_cleaned else set()
    assert {each.name for each in read_enabled_schedules(scheduler.app)} == {"report", *cleanup}
    assert set(scheduler.schedule) == {"report", *cleanup}
    work_off(scheduler)
    time.now += 86_400
    work_off(scheduler)
    assert set(slots_sent(scheduler.app)) == {"report", *cleanup}
