"""The Workers page lists each recent death once, with its cause."""

import time

import msgspec
import pytest

from applications.console import record
from celeriac.console.pages.metrics import Series, chart_definitions
from celeriac.observe.heartbeat import WorkerHealth, heartbeats_folder
from celeriac.plan import Records
from celeriac.records import Description, EventDetail, Run, RunError, RunEvent
from celeriac.system.death_log import DeathLog, LoggedDeath
from celeriac_probe import heartbeats

WORKER = "web-1@host"


@pytest.fixture
def client(console):
    return console(records=Records())


def deaths(client):
    page = client.get("/workers", headers={"accept": "application/json"}).json()
    return [(it["worker"], it["cause"], sorted(call["id"] for call in it["calls"])) for it in page["deaths"]]


def run_of(task_id, *events, error=None):
    description = Description(True, 1.0, "shop.import_row", "default")
    return Run(task_id=task_id, history=events, description=description, mishap=error)


def redelivered(task_id, started_at):
    """A call that another worker has received 30 s after it started on WORKER."""
    return run_of(
        task_id,
        RunEvent(started_at, "running", WORKER),
        RunEvent(started_at + 30, "received", "web-2@other", detail=EventDetail(crashes=1)),
    )


def leave_heartbeat(plan, age_s):
    folder = heartbeats_folder(plan)
    folder.mkdir(parents=True, exist_ok=True)
    beat_at = time.monotonic() - age_s
    content = heartbeats.encode_heartbeat(1, heartbeats.RUNNING, 2, 1, beat_at - 5, beat_at, 0.0)
    (folder / heartbeats.file_name(WORKER)).write_bytes(content)


def test_each_crash_of_a_pool_process_is_listed_and_a_shutdown_is_not(client):
    at = time.time() - 60
    crashing = run_of(
        "a",
        RunEvent(at, "running", WORKER),
        RunEvent(at + 1, "returned", WORKER, detail=EventDetail(cause="crash:signal 9 (SIGKILL)")),
        RunEvent(at + 2, "received", WORKER, detail=EventDetail(crashes=1)),
        RunEvent(at + 3, "running", WORKER),
        RunEvent(at + 4, "failed", WORKER),
        error=RunError(at + 4, "WorkerLostError('private')"),
    )
    shutdown = RunEvent(at + 1, "returned", WORKER, detail=EventDetail(cause="shutdown"))
    record(client.plan, crashing, run_of("b", RunEvent(at, "running", WORKER), shutdown))
    assert deaths(client) == [
        (WORKER, "its process died, and the task was not started again", ["a"]),
        (WORKER, "its process was killed by signal 9 (SIGKILL)", ["a"]),
    ]
    assert "2 deaths were recorded" in client.get("/workers").text


def test_calls_of_one_lost_worker_show_one_death_for_an_hour(client):
    now = time.time()
    record(client.plan, redelivered("a", now - 60), redelivered("b", now - 50), redelivered("c", now - 4000))
    ((worker, cause, calls),) = deaths(client)
    assert (worker, "lost its connection" in cause, calls) == (WORKER, True, ["a", "b"])


def test_an_idle_worker_is_found_by_its_heartbeat_file(console):
    client = console()
    assert "None was recorded" in client.get("/workers").text
    leave_heartbeat(client.plan, age_s=20)
    assert deaths(client) == [(WORKER, "it ended without a shutdown, as after a kill or a crash", [])]


def test_each_kill_is_one_death_although_several_records_show_it(client):
    now, log = time.time(), DeathLog(client.plan.state_folder)
    for age_s in (4000, 200, 100, 40):
        log.add(LoggedDeath(worker=WORKER, after=now - age_s, at=now - age_s, cause="killed by SIGKILL"))
    leave_heartbeat(client.plan, age_s=time.time() - now + 40.5)
    log.add_predecessor(WORKER)
    record(client.plan, redelivered("a", now - 60))
    assert deaths(client) == [(WORKER, "killed by SIGKILL", calls) for calls in (["a"], [], [])]


def test_a_death_outlasts_the_heartbeat_file_that_shows_it(client):
    for age_s in (50, 20):
        leave_heartbeat(client.plan, age_s)
        DeathLog(client.plan.state_folder).add_predecessor(WORKER)
    (heartbeats_folder(client.plan) / heartbeats.file_name(WORKER)).unlink()
    assert len(deaths(client)) == 2


def test_killed_attempts_are_counted_once_and_charted_at_once(client):
    at = time.time() - 1
    start = RunEvent(at, "running", WORKER)
    requeued = RunEvent(at + 0.1, "returned", WORKER, detail=EventDetail(cause="crash:signal 9 (SIGKILL)"))
    received = RunEvent(at + 0.2, "received", "web-2@other", detail=EventDetail(crashes=1))
    for event in (start, received, requeued):
        record(client.plan, run_of("a", event))
    record(client.plan, redelivered("b", at - 30), run_of("c", start, RunEvent(at + 0.1, "failed", WORKER)))

    for period in ("hour", "day", "week"):
        page = client.get(f"/metrics?period={period}", headers={"accept": "application/json"}).json()
        (task,) = page["tasks"]
        assert (task["count"], task["crashed"], task["retried"], task["failed"]) == (3, 2, 0, 1)
        chart = chart_definitions(msgspec.convert(page["series"], Series), {})[1]
        assert {name: sum(values) for name, _, values in chart["lines"]} == {
            "failed": 1,
            "retried": 0,
            "crashed": 2,
        }


def test_a_draining_worker_shows_its_running_task(client, monkeypatch):
    health = WorkerHealth(name=WORKER, phase="stopping", slots=1, busy=1, beat_age_s=1, trouble="")
    monkeypatch.setattr(
        "celeriac.console.pages.workers._read_local_worker_health", lambda _: {WORKER: health}
    )
    monkeypatch.setattr("celeriac.console.pages.workers.query_worker_details", lambda *_: None)
    record(client.plan, run_of("long", RunEvent(time.time() - 9, "running", WORKER)))
    for path in ("/workers", f"/workers/{WORKER}"):
        assert 'href="/tasks/long"' in client.get(path).text
