"""The scheduler class as Celery's beat uses it."""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.schedules import crontab, schedule

import celeriac
from celeriac.control.scheduling.schedules import open_schedule_service
from celeriac.plan import Beat, Plan, Schedule
from celeriac.schedule.reading import read_enabled_schedules
from celeriac.schedule.scheduler import CELERIAC_SCHEDULER, Scheduler, scheduler_class
from celeriac.system.clock import Clock
from faults.redis_faults import Proxy
from servers.redis_server import RedisServer
from support.messages import take_all


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., Celery]]:
    made: list[Celery] = []

    def app(schedules: dict[str, Schedule] | None = None, **conf: Any) -> Celery:
        plan = Plan(
            name="shop",
            broker=f"sqlite:///{tmp_path / 'broker.db'}",
            folder=tmp_path,
            schedules=schedules or {},
            beat=Beat(lease=timedelta(seconds=90)),
        )
        made.append(celeriac.create_app(plan, **conf))
        return made[-1]

    yield app
    for each in made:
        each.close()


def quick(**others: Any) -> dict[str, Schedule]:
    return {"quick": Schedule(task="shop.note", every=timedelta(milliseconds=50), **others)}


def tick_until(scheduler: Scheduler, done: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not done():
        assert time.monotonic() < deadline
        time.sleep(min(scheduler.tick(), 0.05))


def test_scheduler_sends_tasks_and_resigns_when_closed(make: Callable[..., Celery]) -> None:
    app = make(quick())
    scheduler = Scheduler(app)
    found: list[Any] = []
    tick_until(scheduler, lambda: found.extend(take_all(app)) or len(found) >= 3)
    assert {message.headers["task"] for message in found} == {"shop.note"}
    assert len({message.headers["id"] for message in found}) == len(found)
    scheduler.close()
    scheduler.close()
    other = Scheduler(app)
    other.tick()
    assert other._loops[0].leadership.unexpired_lease_term() is not None, "nothing to wait for"
    other.close()


def test_leader_that_cannot_reach_the_broker_gives_way(redis_server: RedisServer, tmp_path: Path) -> None:
    def start_beat(broker: str) -> Scheduler:
        beat = Beat(lease=timedelta(hours=1))
        plan = Plan(
            name="shop", broker=broker, coordination="sqlite:///state.db", folder=tmp_path, schedules=quick(), beat=beat
        )  # fmt: skip
        return Scheduler(celeriac.create_app(plan))

    redis_server.flush()
    proxy = Proxy(redis_server.port)
    with closing(start_beat(proxy.url)) as first, closing(start_beat(redis_server.url)) as second:
        tick_until(first, first._loops[0].leadership.unexpired_lease_term)
        proxy.refuse()
        tick_until(first, lambda: first._loops[0].leadership.unexpired_lease_term() is None)
        first._loops[0].leadership.make_lease_renewal_due_now()
        assert first._loops[0].leadership.acquire_or_renew_lease() is None

        take_all(second.app)
        tick_until(second, lambda: take_all(second.app))
    proxy.close()


def test_close_during_a_tick_waits_for_the_tick_to_end(
    make: Callable[..., Celery], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As Celery's own signal handler does: it closes the scheduler, wherever it is, and raises SystemExit."""
    app = make(quick())
    scheduler = Scheduler(app)
    scheduler.tick()
    send = scheduler._publisher.send

    def interrupted(*args: Any) -> None:
        send(*args)
        scheduler.close()
        assert scheduler._loops[0].leadership.unexpired_lease_term() is not None
        raise SystemExit

    take_all(app)  # on a slow machine the first tick has sent some already
    monkeypatch.setattr(scheduler._publisher, "send", interrupted)
    with pytest.raises(SystemExit):
        tick_until(scheduler, lambda: False)
    assert len(take_all(app)) == 1
    scheduler.close()
    assert scheduler._loops[0].leadership.unexpired_lease_term() is None


def test_banner_opens_no_connection(make: Callable[..., Celery], tmp_path: Path) -> None:
    scheduler = Scheduler(make(quick()), lazy=True)
    assert "shop/beat, 90s" in scheduler.info
    assert list(tmp_path.iterdir()) == []


def test_invalid_schedule_is_logged_once_and_the_others_run(
    make: Callable[..., Celery], caplog: pytest.LogCaptureFixture
) -> None:
    guarded = Schedule(task="shop.note", every=timedelta(milliseconds=50), overlap="skip")
    app = make({"guarded": guarded, **quick()}, result_backend="disabled://")
    scheduler = Scheduler(app)
    found: list[Any] = []
    with caplog.at_level(logging.ERROR):
        tick_until(scheduler, lambda: found.extend(take_all(app)) or len(found) >= 3)
    scheduler.close()
    assert {message.headers["celeriac-schedule"] for message in found} == {"quick"}
    said = [record.message for record in caplog.records if "guarded" in record.message]
    assert said == [
        'schedule guarded is invalid and will not run: overlap = "skip" requires a result backend, '
        "and the app has none"
    ]


def test_schedules_of_plan_and_code_are_read_together(make: Callable[..., Celery]) -> None:
    app = make(
        quick(catch_up="none"), beat_schedule={"nightly": {"task": "t", "schedule": crontab(hour="3")}}
    )
    app.add_periodic_task(30.0, app.signature("u", args=(1,)), name="often", expires=10)
    found = {each.name: each for each in read_enabled_schedules(app) if not each.name.startswith("celery.")}
    assert {name: (each.source, each.task) for name, each in found.items()} == {
        "quick": ("plan", "shop.note"),
        "nightly": ("code", "t"),
        "often": ("code", "u"),
    }
    assert found["quick"].catch_up == "none"
    assert found["often"].slots is not None
    assert found["often"].slots.text == "every 30s"
    assert found["often"].options["expires"] == 10


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [
        (None, CELERIAC_SCHEDULER),
        ("celery.beat.PersistentScheduler", CELERIAC_SCHEDULER),
        ("django_celery_beat.schedulers.DatabaseScheduler", CELERIAC_SCHEDULER),
        ("shop.beat:Mine", "shop.beat:Mine"),
    ],
)
def test_custom_scheduler_class_is_kept(
    make: Callable[..., Celery], chosen: str | None, expected: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = make({}, **({"beat_scheduler": chosen} if chosen else {}))
    with caplog.at_level(logging.WARNING):
        assert scheduler_class(app) == expected
    assert bool(caplog.records) == (expected != CELERIAC_SCHEDULER)


def test_schedule_whose_condition_is_false_is_neither_sent_nor_overdue(make: Callable[..., Celery]) -> None:
    calls = []

    class Never(schedule):
        def is_due(self, last_run_at: Any) -> tuple[bool, float]:
            calls.append(last_run_at)
            return False, 0.05

    app = make(beat_schedule={"never": {"task": "shop.note", "schedule": Never(0.05)}})
    with closing(Scheduler(app)) as scheduler:
        tick_until(scheduler, lambda: len(calls) >= 3)
    with open_schedule_service(app, Clock(wall=lambda: time.time() + 3600)) as service:
        (report,) = service.schedule_reports(["never"])
    assert (report.state, report.sent, report.due_slot) == ("active", 0, None)
    assert take_all(app) == []
