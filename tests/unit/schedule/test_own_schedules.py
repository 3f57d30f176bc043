"""The schedules that an application declares through Celery follow Celery's rules."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import time_machine
from celery import Celery
from celery.beat import PersistentScheduler
from celery.schedules import crontab
from kombu.exceptions import OperationalError

import celeriac
from celeriac.control.scheduling.schedules import open_schedule_service
from celeriac.coordination import ABSENT
from celeriac.errors import ScheduleError
from celeriac.plan import Beat, Plan, Schedule
from celeriac.schedule.ledger import OFF, LedgerEntry, ScheduleState
from celeriac.schedule.own import reconcile, with_last_run
from celeriac.schedule.planned import times_from_plan_schedule
from celeriac.schedule.scheduler import Scheduler
from celeriac.schedule.slots import DeclaredSchedule, ElapsedTimes, OneOffTime, RowState
from celeriac.system.clock import Clock
from support.messages import take_all

START = datetime(2026, 5, 4, 12, 0, tzinfo=UTC).timestamp()
CLOCK = Clock(lambda: time.time(), lambda: time.time())  # noqa: PLW0108 - looks the function up when it is called


@pytest.mark.full(except_for=["code-0-2"])
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "first_seed", "count"),
    [
        ("code", 0, 2),
        ("rows", 0, 1),
        pytest.param("code", 2, 40, marks=pytest.mark.full),
        pytest.param("rows", 1, 20, marks=pytest.mark.full),
    ],
)
def test_beat_sends_what_celerys_schedulers_send(
    kind: str, first_seed: int, count: int, tmp_path: Path
) -> None:
    program = Path(__file__).with_name("beat_comparison.py")
    command = [sys.executable, str(program), kind, str(tmp_path), str(first_seed), str(count)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr[-2000:]
    assert int(ended.stdout.split()[0]) > 20, "too few calls to compare"


@pytest.mark.full
@pytest.mark.slow
def test_rows_follow_the_code_and_the_admin(tmp_path: Path) -> None:
    cases = Path(__file__).with_name("django_row_cases.py")
    command = [sys.executable, "-m", "pytest", "--noconftest", f"--basetemp={tmp_path / 'cases'}", str(cases)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.fixture
def clock() -> Iterator[Any]:
    with time_machine.travel(START, tick=False) as traveller:
        yield traveller


@pytest.fixture
def make_app(tmp_path: Path) -> Iterator[Callable[..., Celery]]:
    apps: list[Celery] = []

    def make(when: object, **conf: Any) -> Celery:
        plan = Plan(name="shop", folder=tmp_path, beat=Beat(lease=timedelta(hours=1)))
        entries = {"s": {"task": "shop.note", "schedule": when}}
        apps.append(celeriac.create_app(plan, beat_schedule=entries, **conf))
        return apps[-1]

    yield make
    for app in apps:
        app.close()


def sent_during(beat: Scheduler, clock: Any, seconds: int) -> list[int]:
    """Return the seconds after the start at which beat sends a task."""
    times = []
    for _ in range(seconds // 10):
        while beat.tick() == 0:
            pass
        times += [round(time.time() - START)] * len(take_all(beat.app))
        clock.shift(10)
    return times


@pytest.mark.parametrize(("when", "text"), [(60, "every 60s"), (crontab(), "* * * * * UTC")])
def test_upgrade_continues_with_the_occurrence_that_was_next(
    make_app: Callable[..., Celery], clock: Any, when: object, text: str
) -> None:
    clock.shift(20)
    with closing(Scheduler(make_app(when), clock=CLOCK)) as beat:
        released = ScheduleState(
            text=text, settled=START, sent=9, last_slot=START, sent_at=START + 15, written_at=START
        )
        beat._loops[0]._ledger.write(LedgerEntry("s", released, ABSENT), released)
        assert sent_during(beat, clock, 120) == [60, 120]


@pytest.mark.parametrize(("age_s", "expected"), [(40, [100]), (90_000, [140])])
def test_first_beat_continues_from_a_recent_file_of_celerys_scheduler(
    make_app: Callable[..., Celery], clock: Any, tmp_path: Path, age_s: int, expected: list[int]
) -> None:
    app = make_app(100, beat_schedule_filename=str(tmp_path / "last-runs"))
    PersistentScheduler(app, schedule_filename=app.conf.beat_schedule_filename).close()
    clock.shift(40)
    for path in tmp_path.glob("last-runs*"):
        os.utime(path, (0, time.time() - age_s))
    with closing(Scheduler(app, clock=CLOCK)) as beat:
        assert sent_during(beat, clock, 110) == expected


@pytest.mark.parametrize(("when", "expected"), [(100, [570]), (crontab("*/5"), [600])])
def test_beat_continues_from_celerys_scheduler_after_a_return_to_it(
    make_app: Callable[..., Celery], clock: Any, tmp_path: Path, when: object, expected: list[int]
) -> None:
    path = str(tmp_path / "last-runs")
    with closing(Scheduler(make_app(when, beat_schedule_filename=path), clock=CLOCK)) as beat:
        sent_during(beat, clock, 170)
    app = make_app(when, beat_schedule_filename=path)
    with closing(PersistentScheduler(app, schedule_filename=path)) as stock:
        clock.shift(300)
        stock.tick()
    assert len(take_all(app)) == 1
    clock.shift(10)
    with closing(Scheduler(app, clock=CLOCK)) as beat:
        assert sent_during(beat, clock, 150) == expected


class AlreadyQueued(Exception):
    """The error of celery-once."""


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (AlreadyQueued(), [200]),
        (OperationalError("no broker"), [110, 210]),
        (RuntimeError("the tenants' database is unavailable"), [110, 210]),
    ],
)
def test_call_is_retried_after_any_error_unless_it_is_a_duplicate(
    make_app: Callable[..., Celery], clock: Any, error: Exception, expected: list[int]
) -> None:
    errors = [error]

    class Once(celeriac.Task):
        def apply_async(self, *args: Any, **options: Any) -> Any:
            if errors:
                raise errors.pop()
            return super().apply_async(*args, **options)

    app = make_app(100)

    @app.task(name="shop.note", base=Once, shared=False)
    def note() -> None: ...

    with closing(Scheduler(app, clock=CLOCK)) as beat, open_schedule_service(app, CLOCK) as service:
        assert sent_during(beat, clock, 220) == expected
        (report,) = service.schedule_reports(["s"])
        assert (report.sent, report.skipped) == (len(expected), 2 - len(expected))


def test_commands_count_an_interval_from_its_last_run(make_app: Callable[..., Celery], clock: Any) -> None:
    clock.shift(10)
    app = make_app(100)
    with closing(Scheduler(app, clock=CLOCK)) as beat, open_schedule_service(app, CLOCK) as service:
        assert sent_during(beat, clock, 120) == [110]
        assert service.upcoming_runs(["s"], 2)[0].slots == (START + 210, START + 310)
        assert service.skip_next_run("s") == START + 210
        service.pause(["s"])
        service.resume(["s"])
        assert service.schedule_reports(["s"])[0].next_slot == START + 310
        assert sent_during(beat, clock, 200) == [310]
        first, last = (datetime.fromtimestamp(START + at, UTC).isoformat() for at in (-150, 320))
        found = service.backfill("s", first, last)
        assert [(it.slot - START, it.state) for it in found if it.slot > START + 100] == [
            (110, "unknown"),
            (210, "skipped"),
            (310, "unknown"),
        ]
        assert sum(it.is_selected for it in found) == len(found) - 2


def test_sentry_is_told_about_the_last_day_of_the_month(make_app: Callable[..., Celery]) -> None:
    from sentry_sdk.integrations.celery.beat import _get_monitor_config

    times = times_from_plan_schedule(Schedule(task="shop.note", cron="0 9 15,L * *"))
    monitor = _get_monitor_config(times.as_crontab(), make_app(1), "s")
    assert monitor["schedule"]["value"] == "0 9 15,L * *"


def next_run(declared: DeclaredSchedule, entry: ScheduleState, now: float) -> float | None:
    entry = reconcile(declared, entry, now, 60.0)
    times = with_last_run(declared, entry).slots
    assert times is not None
    return None if entry.text == OFF else times.next_occurrence_after(entry.settled)


HOURLY = DeclaredSchedule("s", "shop.note", ElapsedTimes(timedelta(hours=1)), "django")
HAS_RUN = ScheduleState(
    text="every 3600s", settled=START, sent=2, last_slot=START, sent_at=START, written_at=START, last_run=START,
    row=RowState(1, START - 7200, START - 7200, None),
)  # fmt: skip


@pytest.mark.parametrize(
    "row",
    [RowState(1, START - 3600, START + 1, None), RowState(1, START - 3600, START - 3600, None)],
    ids=["saved from an outdated object", "not updated during an outage"],
)
def test_row_with_an_earlier_last_run_is_not_sent_twice(row: RowState) -> None:
    assert next_run(replace(HOURLY, row=row), HAS_RUN, START + 2) == START + 3600


def test_upgrade_keeps_the_times_of_an_entry_that_gets_a_row() -> None:
    released = ScheduleState(text="every 3600s", settled=START - 600, written_at=START - 600)
    assert next_run(replace(HOURLY, row=RowState(1, None, START - 5, None)), released, START - 5) == START


def test_one_off_row_that_could_not_be_disabled_is_not_sent_again() -> None:
    row = RowState(1, None, START - 60, None)
    once = DeclaredSchedule("s", "shop.note", OneOffTime(START), "django", is_single=True, row=row)
    sent = ScheduleState(text=OFF, settled=START, sent=1, sent_at=START, written_at=START, row=row)
    assert next_run(once, sent, START + 600) is None


def test_commands_do_not_claim_to_know_or_control_another_scheduler(make_app: Callable[..., Celery]) -> None:
    with open_schedule_service(make_app(crontab(), beat_scheduler="redbeat.RedBeatScheduler")) as service:
        (report,) = service.schedule_reports(["s"])
        assert (report.state, report.next_slot, report.due_slot) == ("external", None, None)
        for action in (
            lambda: service.pause(["s"]),
            lambda: service.resume(["s"]),
            lambda: service.skip_next_run("s"),
            lambda: service.backfill("s", "2026-05-04T10:00", "2026-05-04T10:01"),
            lambda: service.set("new", Schedule(task="shop.note", cron="* * * * *")),
        ):
            with pytest.raises(ScheduleError, match=r"SCHED-020 .* redbeat\.RedBeatScheduler"):
                action()
