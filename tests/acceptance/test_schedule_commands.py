"""`celeriac schedule` lists, previews, runs, pauses and resumes schedules."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from support.project import Project

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]

[queues.default]

[pools.web]
queues = ["default"]
executor = "solo"

[schedules.report]
task = "shop.note"
cron = "0 9 * * *"
timezone = "Europe/Berlin"

[schedules.guarded]
task = "shop.note"
every = "1d"
overlap = "skip"

[schedules.quick]
task = "shop.note"
every = "300ms"

[beat]
lease = "60s"
"""

TASKS = """\
from celery import current_app, shared_task

@shared_task(name="shop.note")
def note():
    return "noted"

@current_app.on_after_finalize.connect
def add(sender, **_):
    sender.add_periodic_task(3600, note.s(), name="hourly-from-code")
"""


def read(project: Project, *arguments: str) -> Any:
    ended = project.celeriac("schedule", *arguments, "--json")
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


@pytest.mark.full
def test_schedules_are_listed_paused_resumed_and_run(
    project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    made: Project = project(plan=PLAN, tasks=TASKS)
    listed = read(made, "list")
    assert listed["leader"] is None
    # Without Celery's own `celery.backend_cleanup`.
    ours = [it for it in listed["schedules"] if not it["name"].startswith("celery.")]
    assert {(it["name"], it["source"], it["state"]) for it in ours} == {
        ("report", "plan", "new"),
        ("guarded", "plan", "new"),
        ("quick", "plan", "new"),
        ("hourly-from-code", "code", "new"),
    }

    beat = made.start_celeriac("beat")
    beat.wait_for_log("schedule quick sent")
    table = made.celeriac("schedule", "list").stdout
    assert f"leader: process {beat.pid} on" in table
    assert "0 9 * * * Europe/Berlin" in table

    assert read(made, "pause", "quick") == {"paused": ["quick"], "unchanged": []}
    assert read(made, "pause", "quick") == {"paused": [], "unchanged": ["quick"]}
    paused = read(made, "list", "quick")["schedules"][0]
    assert (paused["state"], paused["next_slot"]) == ("paused", None)
    assert read(made, "resume", "quick") == {"resumed": ["quick"], "unchanged": []}

    def sent_again() -> bool:
        return bool(read(made, "list", "quick")["schedules"][0]["sent"] > paused["sent"] + 1)

    eventually(sent_again, within=60.0)
    # What came while it was paused is neither sent nor missed.
    assert read(made, "list", "quick")["schedules"][0]["missed"] == 0
    # Whatever was being sent when the pause was written had been sent by then.
    assert beat.stop() == 0


def test_the_next_slots_are_shown_in_the_time_zone_of_the_schedule(project: Callable[..., Project]) -> None:
    made: Project = project(plan=PLAN, tasks=TASKS)
    shown = made.celeriac("schedule", "next", "report", "-n", "3").stdout
    assert shown.count("09:00:00 CE") == 3
    (found,) = read(made, "next", "report", "-n", "2")
    assert [slot[11:] in ("07:00:00+00:00", "08:00:00+00:00") for slot in found["slots"]] == [True, True]


@pytest.mark.full
def test_manual_run_is_refused_while_the_previous_run_is_unfinished(
    project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    made: Project = project(plan=PLAN, tasks=TASKS)
    first = read(made, "run", "guarded")["task_id"]
    refused = made.celeriac("schedule", "run", "guarded")
    assert refused.returncode == 1
    assert "SCHED-004" in refused.stderr
    assert first in refused.stderr
    assert read(made, "list", "guarded")["schedules"][0]["running"] == first
    forced = read(made, "run", "guarded", "--force")["task_id"]
    assert forced != first
    worker = made.start_celeriac("worker", "web")
    worker.wait_for_log(f"shop.note[{forced}] succeeded")
    eventually(lambda: read(made, "list", "guarded")["schedules"][0]["running"] is None)
    assert read(made, "run", "guarded")["task_id"] != forced


def test_unknown_schedule_error_lists_the_known_schedules(project: Callable[..., Project]) -> None:
    refused = project(plan=PLAN, tasks=TASKS).celeriac("schedule", "pause", "reprot")
    assert refused.returncode == 1
    assert "SCHED-005" in refused.stderr
    assert 'write "report"' in refused.stderr


def test_arguments_that_the_task_does_not_take_are_found_before_the_slot(
    project: Callable[..., Project],
) -> None:
    made: Project = project(
        plan=PLAN.replace('every = "1d"', 'every = "1d"\nkwargs = { nme = 1 }'), tasks=TASKS
    )
    checked = made.celeriac("check")
    assert checked.returncode == 1
    assert "PLAN-064 shop.note does not take these arguments" in checked.stderr
    assert "[schedules.guarded].kwargs" in checked.stderr
    assert "SCHED-008" in made.celeriac("schedule", "run", "guarded").stderr


def test_expired_schedule_is_distinguished_from_a_future_one(project: Callable[..., Project]) -> None:
    once = '[schedules.{}]\ntask = "shop.note"\nat = "{}-01-01T00:00"\n'
    made: Project = project(plan=PLAN + once.format("past", 2020) + once.format("coming", 2999), tasks=TASKS)
    told = made.celeriac("schedule", "list").stdout
    assert "past: its time has passed, and it was never sent" in told
    assert told.count("its time has passed") == 1


SLOW = """\
import time
from celery import Celery
from celery.schedules import schedule

class Slow(schedule):
    def now(self):
        print("reading", flush=True)
        time.sleep(60)

app = Celery("shop")
app.conf.beat_schedule = {"slow": {"task": "shop.note", "schedule": Slow(60)}}
"""


def test_a_beat_is_stopped_while_it_still_reads_its_schedules(project: Callable[..., Project]) -> None:
    made: Project = project(plan=PLAN.partition("imports")[0] + 'app = "shop_slow:app"\n\n[queues.default]\n')
    made.write("shop_slow.py", SLOW)
    beat = made.start_celeriac("beat")
    beat.wait_for_log("reading")
    assert beat.stop(within=30.0) == 0, beat.log
