"""What the SQLite broker and result backend sync to disk, and when.

A power failure is simulated by copying each file whenever its log is synced, and then reading the last copy.
"""

import errno
import os
import shutil
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from celery import Celery
from celery.app.trace import build_tracer

import celeriac
from celeriac.backends import base, chords, sql, sqlite_file
from celeriac.backends.buffer import ResultBuffer
from celeriac.connections import wal
from celeriac.connections.space import SPARE_BYTES
from celeriac.errors import BrokerUnavailable
from celeriac.system.polling import wait_until_readable
from celeriac.tasks.policy import apply_policies_to_all_tasks
from celeriac.transports.sqlite import bursts, sending
from celeriac.transports.sqlite.location import ParsedBrokerUrl
from celeriac.transports.sqlite.notifier import ConsumerWakeupPipe
from celeriac.transports.sqlite.store import BrokerFileConnection

PLAN = '[celeriac]\nbroker = "sqlite:///broker.db"\nresults = "sqlite:///results.db"\n[queues.default]\n'


class Disk:
    """The content of each database as of its last sync."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.syncs = 0
        #: The number of results that had been written when the broker's log was last synced.
        self.results_at_broker_sync = 0

    def sync(self, descriptor: int) -> None:
        self.syncs += 1
        log = next(
            path
            for path in self.directory.glob("*-wal")
            if os.path.samestat(path.stat(), os.fstat(descriptor))
        )
        name = log.name.removesuffix("-wal")
        (self.directory / "synced").mkdir(exist_ok=True)
        for suffix in ("", "-wal"):
            shutil.copy(self.directory / f"{name}{suffix}", self.directory / "synced")
        if name == "broker.db":
            self.results_at_broker_sync = count_rows(self.directory / "results.db", "results")

    def durable_rows(self, name: str, table: str) -> int:
        return count_rows(self.directory / "synced" / name, table)


def count_rows(path: Path, table: str) -> int:
    if not path.exists():
        return 0
    with closing(sqlite3.connect(path)) as db:
        return db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


@pytest.fixture
def disk(tmp_path, monkeypatch) -> Disk:
    disk = Disk(tmp_path)
    monkeypatch.setattr(wal, "_sync_file", disk.sync)
    return disk


@pytest.fixture
def buffer(monkeypatch) -> ResultBuffer:
    """A result buffer that only the test flushes."""
    buffer = ResultBuffer(clock=lambda: 0.0)
    buffer._flusher = threading.current_thread()
    for module in (base, chords, sql, sqlite_file):
        monkeypatch.setattr(module, "BUFFER", buffer)
    return buffer


@pytest.fixture
def app(tmp_path, disk, buffer) -> Iterator[Celery]:
    (tmp_path / "celeriac.toml").write_text(PLAN)
    app = celeriac.adopt(Celery("durability", set_as_current=False), tmp_path / "celeriac.toml")

    @app.task(name="echo", shared=False)
    def echo(value=None):
        return value

    @app.task(name="sends", shared=False)
    def sends():
        echo.delay()
        return disk.durable_rows("broker.db", "messages")

    @app.task(name="retries", bind=True, shared=False)
    def retries(self):
        raise self.retry(countdown=60)

    apply_policies_to_all_tasks(app)
    yield app
    app.close()


def run_in_worker(app: Celery, name: str, task_id: str, **request: object) -> object:
    """Run a task through Celery's tracer, as a worker does, and return its value."""
    request = {
        "id": task_id,
        "called_directly": False,
        "delivery_info": {"routing_key": "default"},
        **request,
    }
    return build_tracer(name, app.tasks[name], app=app)(task_id, (), {}, request).retval


def next_step(app: Celery) -> list[dict]:
    step = app.tasks["echo"].s()
    step.freeze()
    return [dict(step)]


def test_send_is_on_disk_when_delay_returns(app, disk):
    for count in (1, 2):
        app.tasks["echo"].delay()
        assert disk.durable_rows("broker.db", "messages") == count


def test_send_by_a_tasks_own_code_is_on_disk_when_delay_returns(app, buffer):
    buffer.begin()
    assert run_in_worker(app, "sends", "parent", chain=next_step(app)) == 1


def test_retries_and_chain_steps_share_one_sync_that_precedes_their_results(app, disk, buffer):
    buffer.begin()
    for number in range(3):
        run_in_worker(app, "echo", f"step-{number}", chain=next_step(app))
        run_in_worker(app, "retries", f"retry-{number}")
    assert disk.syncs == 0

    buffer.flush()

    assert (disk.syncs, disk.results_at_broker_sync) == (1, 0)
    assert disk.durable_rows("broker.db", "messages") == 6
    assert count_rows(disk.directory / "results.db", "results") == 6


@pytest.mark.parametrize(("is_buffering", "acks_late"), [(False, True), (True, False)])
def test_chain_step_is_synced_at_once_unless_a_flush_precedes_the_ack(
    app, disk, buffer, is_buffering, acks_late
):
    if is_buffering:
        buffer.begin()
    app.tasks["echo"].acks_late = acks_late
    run_in_worker(app, "echo", "step", chain=next_step(app))
    assert disk.durable_rows("broker.db", "messages") == 1


def test_chord_parts_share_one_sync_in_the_flush_before_their_acks(app, disk, buffer):
    buffer.begin()
    for index in range(3):
        run_in_worker(app, "echo", f"part-{index}", group="group", group_index=index, chord=next_step(app)[0])
    assert disk.syncs == 0

    buffer.flush()

    assert disk.syncs == 1
    assert disk.durable_rows("results.db", "chord_parts") == 3


def test_chord_part_and_its_result_are_committed_together(app, disk, buffer):
    buffer.begin()
    statements = []
    app.backend.file.connection().set_trace_callback(statements.append)

    run_in_worker(app, "echo", "part", group="group", group_index=0, chord=next_step(app)[0])

    assert statements.count("COMMIT") == 1
    assert statements[-1] == "COMMIT"
    assert count_rows(disk.directory / "results.db", "results") == 1
    assert count_rows(disk.directory / "results.db", "chord_parts") == 1


def test_failed_sync_holds_back_the_results_and_is_repeated(app, disk, buffer, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.EIO, "Input/output error")

    buffer.begin()
    run_in_worker(app, "echo", "step", chain=next_step(app))
    with monkeypatch.context() as patch:
        patch.setattr(wal, "_sync_file", fail)
        with pytest.raises(BrokerUnavailable, match="Input/output error"):
            buffer.flush()
    assert count_rows(disk.directory / "results.db", "results") == 0

    buffer.flush()

    assert disk.durable_rows("broker.db", "messages") == 1


@pytest.mark.parametrize(
    ("options", "is_fetched", "woken_before_sync", "woken_after_sync"),
    [({}, True, 1, 0), ({}, False, 1, 2), ({"countdown": 3600}, False, 3, 0)],
)
def test_send_wakes_further_consumers_unless_the_first_has_fetched_the_message(
    app, tmp_path, monkeypatch, options, is_fetched, woken_before_sync, woken_after_sync
):
    app.tasks["echo"].delay()
    pipes = [ConsumerWakeupPipe(tmp_path / "broker.db.d", name) for name in "abc"]
    woken = []

    def count_woken_consumers():
        woken.append(len(wait_until_readable(pipes, 0)))

    def sync(descriptor):
        count_woken_consumers()
        if is_fetched:
            with closing(sqlite3.connect(tmp_path / "broker.db")) as db, db:
                db.execute("UPDATE messages SET owner = 1")

    monkeypatch.setattr(wal, "_sync_file", sync)
    with ExitStack() as stack:
        for pipe in pipes:
            stack.enter_context(closing(pipe)).subscribe("default")
        app.tasks["echo"].apply_async(**options)
        count_woken_consumers()
    assert woken == [woken_before_sync, woken_before_sync + woken_after_sync]


@pytest.mark.parametrize(("sleeps_between_sends", "is_burst"), [(0, True), (1, False)])
def test_sender_that_never_waits_announces_a_burst_and_still_syncs_each_send(
    app, disk, tmp_path, monkeypatch, sleeps_between_sends, is_burst
):
    sleeps = 1
    monkeypatch.setattr(sending, "count_sleeps", lambda: sleeps)
    monkeypatch.setattr(bursts, "_BURST_SENDS", 3)
    app.tasks["echo"].delay()
    with closing(ConsumerWakeupPipe(tmp_path / "broker.db.d", "consumer")) as pipe:
        pipe.subscribe("default")
        for sent in range(2, 6):
            sleeps += sleeps_between_sends
            app.tasks["echo"].delay()
            assert pipe.clear()
            assert disk.durable_rows("broker.db", "messages") == sent
        assert (pipe.burst_at > 0) is is_burst


def test_other_writers_are_not_locked_out_during_a_sync(tmp_path, monkeypatch):
    store, other = (
        BrokerFileConnection(ParsedBrokerUrl(tmp_path / "broker.db"), timeout_s=0.1) for _ in range(2)
    )

    def write_meanwhile(descriptor):
        with other.write_transaction() as db:
            db.execute("INSERT INTO receipts VALUES ('other', 0)")

    monkeypatch.setattr(wal, "_sync_file", write_meanwhile)
    with closing(store), closing(other):
        with store.write_transaction(synced=True) as db:
            db.execute("INSERT INTO receipts VALUES ('own', 0)")
        assert count_rows(tmp_path / "broker.db", "receipts") == 2


def test_relaxed_durability_syncs_nothing(tmp_path, disk):
    with (
        closing(BrokerFileConnection(ParsedBrokerUrl(tmp_path / "broker.db", "relaxed"))) as store,
        store.write_transaction(synced=True) as db,
    ):
        db.execute("INSERT INTO receipts VALUES ('key', 0)")
    assert disk.syncs == 0


def test_file_without_a_log_is_synced_by_sqlite(tmp_path):
    with closing(sqlite3.connect(tmp_path / "plain.db")) as db:
        wal.WriteAheadLog(db).sync()
        assert db.execute("PRAGMA synchronous").fetchone() == (2,)


def test_log_restarts_at_its_size_limit(tmp_path):
    with closing(BrokerFileConnection(ParsedBrokerUrl(tmp_path / "broker.db"))) as store:
        for number in range(30):
            with store.write_transaction() as db:
                db.execute("INSERT INTO meta VALUES (?, hex(zeroblob(200000)))", (str(number),))
        assert (tmp_path / "broker.db-wal").stat().st_size < 1.5 * SPARE_BYTES
