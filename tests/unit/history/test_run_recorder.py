"""The run recorder's handling of database errors, and pruning."""

import sqlite3
import threading
import time
from datetime import timedelta

import pytest

from celeriac import events
from celeriac.app import create_app
from celeriac.connections import sqlite
from celeriac.errors import RecordsError
from celeriac.history import recorder as recording
from celeriac.history.recorder import RunRecorder
from celeriac.plan import Plan, Queue, Records
from celeriac.records import Run, RunEvent, RunFilter, RunStore


@pytest.fixture
def said():
    told = []
    events.add_listener("test", lambda _room, event, fields: told.append((event, dict(fields))))
    yield told
    events.add_listener("test", lambda *_: None)


@pytest.fixture
def runs(tmp_path):
    runs = RunStore("sqlite:///records.db", tmp_path)
    yield runs
    runs.close()


@pytest.fixture
def tell(tmp_path, runs):
    """Run a recorder, and give what sends it events."""
    app = create_app(Plan(folder=tmp_path, queues={"default": Queue()}, records=Records()))
    recorder = RunRecorder(app, runs, Records(keep=timedelta(days=1)))
    listens = threading.Event()
    thread = threading.Thread(target=recorder.run, args=(listens.set,))
    thread.start()
    assert listens.wait(60)
    with (
        app.connection_for_write() as connection,
        app.events.Dispatcher(connection, hostname="w@h") as dispatcher,
    ):

        def send(*task_ids):
            for task_id in task_ids:
                dispatcher.send("task-started", uuid=task_id)
            dispatcher.flush()

        yield send
    recorder.stop()
    thread.join(60)
    assert not thread.is_alive()


def test_rejected_run_does_not_drop_its_batch(tell, runs, said, monkeypatch, eventually):
    keep = runs.store_runs

    def refuse_one(batch):
        if any(run.task_id == "c" for run in batch):
            raise RecordsError("RECORD-008", "the records failed: a value")
        return keep(batch)

    monkeypatch.setattr(runs, "store_runs", refuse_one)
    tell("a", "b", "c", "d", "e")
    assert eventually(lambda: runs.count(RunFilter()) == 4)
    assert eventually(lambda: ("runs.dropped", {"count": 1, "reason": "the database refuses it"}) in said)


def test_events_are_written_after_the_database_is_unlocked(
    tell, runs, said, tmp_path, monkeypatch, eventually
):
    runs.count(RunFilter())
    holder = sqlite3.connect(tmp_path / "records.db", isolation_level=None)
    monkeypatch.setattr(sqlite, "LOCK_WAIT_S", 0.1)
    runs._engine.dispose()
    holder.execute("BEGIN IMMEDIATE")
    tell("a")
    tell("b")
    assert eventually(lambda: any(event == "recorder.waiting" for event, _ in said), within=60)
    holder.execute("ROLLBACK")
    holder.close()
    assert eventually(lambda: runs.count(RunFilter()) == 2, within=60)


def test_recorder_survives_an_unexpected_error(tell, runs, said, monkeypatch, eventually):
    keep = runs.store_runs
    troubles = [ZeroDivisionError("no")]

    def stumble(batch):
        if troubles:
            raise troubles.pop()
        return keep(batch)

    monkeypatch.setattr(runs, "store_runs", stumble)
    tell("a")
    assert eventually(lambda: any(event == "recorder.waiting" for event, _ in said), within=60)

    def is_kept():
        tell("b")
        return runs.get("b") is not None

    assert eventually(is_kept, within=60)
    dropped = ("runs.dropped", {"count": 1, "reason": "of an unforeseen error"})
    assert eventually(lambda: dropped in said, within=60)


@pytest.mark.slow
def test_old_runs_are_pruned_while_new_ones_come(tmp_path, monkeypatch, eventually, request):
    old = RunStore("sqlite:///records.db", tmp_path)
    old.store_runs([Run(task_id=f"old-{n}", history=(RunEvent(1.0 + n, "received"),)) for n in range(1500)])
    old.store_runs([Run(task_id="fresh", history=(RunEvent(time.time(), "received"),))])
    monkeypatch.setattr(recording, "_IDLE_S", 0.05)
    request.getfixturevalue("tell")("new")
    assert eventually(lambda: sorted(seen.run.task_id for seen in old.find(RunFilter())) == ["fresh", "new"])
    old.close()


def test_events_wait_for_a_recorder_that_is_behind(tmp_path, runs):
    with (
        create_app(Plan(folder=tmp_path, records=Records())) as app,
        app.connection_for_write() as connection,
    ):
        app.conf.event_queue_ttl = 0.001
        channel = connection.default_channel
        queue = RunRecorder(app, runs, Records())._event_queue(channel)(channel)
        queue.declare()
        with app.events.Dispatcher(connection, hostname="w@h") as dispatcher:
            dispatcher.send("task-started", uuid="late")
        time.sleep(0.01)
        assert queue.get(no_ack=True, accept=["json"]) is not None
