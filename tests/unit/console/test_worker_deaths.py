"""The Workers page lists each recent death once, with its cause."""

import time

import pytest

from applications.console import record
from celeriac.control.fleet.processes import ProcessState, SupervisorState
from celeriac.observe.heartbeat import heartbeats_folder
from celeriac.plan import Records
from celeriac.records import Description, EventDetail, Run, RunError, RunEvent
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
    folder.mkdir(parents=True)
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


def test_the_supervisor_gives_the_cause_of_a_death_that_all_records_show(client, monkeypatch):
    now = time.time()
    process = ProcessState(
        name="web-1",
        kind="worker",
        pool="web",
        state="waiting",
        pid=None,
        restarts=0,
        since=None,
        died_at=now - 40,
        death="killed by SIGKILL",
    )
    state = SupervisorState(pid=1, since=now - 99, broker="", processes=(process,))
    monkeypatch.setattr("celeriac.console.pages.workers.read_supervisor_state", lambda _: state)
    leave_heartbeat(client.plan, age_s=time.time() - process.died_at + 0.5)
    record(client.plan, redelivered("a", now - 60))
    assert deaths(client) == [(WORKER, "killed by SIGKILL", ["a"])]
