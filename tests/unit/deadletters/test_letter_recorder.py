"""The recorder: everything on the queue is recorded, and acked only after that."""

import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing
from datetime import timedelta

import pytest

from celeriac.connections import sqlite
from celeriac.deadletters import DeadLetterRecorder
from celeriac.errors import RecordsError
from celeriac.records import AuditEntry, AuditLog, DeadLetterStore, LetterFilter
from faults.slow_delivery import delay_deliveries

#: Reads a letter and dies with it in hand.
HOLDS_AND_DIES = """
import os, sys
from celery import Celery
import celeriac
channel = Celery("bench", broker=sys.argv[1]).connection_for_read().default_channel
os._exit(9 if channel.basic_get("celeriac.dead") else 1)
"""


@pytest.fixture
def running(bench):
    """Run a recorder in a thread until the test ends."""
    stops = []

    def run(recorder):
        thread = threading.Thread(target=recorder.run)
        thread.start()
        stops.append((recorder, thread))
        return thread

    yield run
    for recorder, thread in stops:
        recorder.stop()
        thread.join(60)
        assert not thread.is_alive()


def dead(bench, count):
    for number in range(count):
        bench.send(number)
    return [bench.capture(bench.take()) for _ in range(count)]


def test_letters_are_recorded_as_they_arrive(bench, running, eventually):
    running(bench.recorder)
    ids = dead(bench, 5)
    assert eventually(lambda: {letter.id for letter in bench.all()} == set(ids))
    assert eventually(lambda: bench.take("celeriac.dead") is None)


def test_catch_up_records_each_queued_letter_once(bench):
    ids = dead(bench, 3)
    assert bench.recorder.record_queued_letters() == 3
    assert {letter.id for letter in bench.all()} == set(ids)
    assert bench.recorder.record_queued_letters() == 0


def test_catch_up_waits_for_a_slow_broker_and_warns_if_it_gives_up(bench, monkeypatch, caplog):
    dead(bench, 3)
    assert bench.recorder.record_queued_letters(0) == 0
    assert "3 dead letters are still in their queue" in caplog.text
    delay_deliveries(monkeypatch, 3)
    assert bench.recorder.record_queued_letters(60) == 3


def test_dead_letter_recorded_but_not_acked_is_not_duplicated(bench, monkeypatch):
    (letter_id,) = dead(bench, 1)

    def killed(_batch):
        raise KeyboardInterrupt

    monkeypatch.setattr(bench.recorder, "_ack_and_clear_batch", killed)
    with pytest.raises(KeyboardInterrupt):
        bench.recorder.record_queued_letters()
    assert bench.records.get(letter_id) is not None
    assert DeadLetterRecorder(bench.app, bench.records).record_queued_letters() == 1, (
        "it was still in the queue"
    )
    assert len(bench.all()) == 1


def test_while_the_records_are_locked_nothing_is_acked_and_nothing_lost(
    bench, running, eventually, monkeypatch, caplog
):
    monkeypatch.setattr(sqlite, "LOCK_WAIT_S", 0.1)
    records = DeadLetterStore("sqlite:///records.db", bench.folder)
    records.count(LetterFilter())
    holder = sqlite3.connect(bench.folder / "records.db", isolation_level=None, check_same_thread=False)
    holder.execute("BEGIN IMMEDIATE")
    (letter_id,) = dead(bench, 1)
    running(DeadLetterRecorder(bench.app, records))
    assert eventually(lambda: "recorder cannot work" in caplog.text)
    assert bench.records.get(letter_id) is None
    holder.execute("ROLLBACK")
    holder.close()
    assert eventually(lambda: bench.records.get(letter_id) is not None)


def test_message_that_is_not_a_dead_letter_is_recorded_too(bench):
    with bench.app.producer_or_acquire() as producer:
        for body, options in (
            (b"\xff\xfe", {"content_type": "application/octet-stream", "content_encoding": "binary"}),
            (b"{", {"content_type": "application/json", "content_encoding": "utf-8"}),
            (b"x", {"content_type": "application/json", "headers": {"compression": "unheard-of"}}),
            (b"x", {"content_type": "application/x-python-serialize", "headers": {"celeriac-death": "{"}}),
        ):
            producer.publish(body, routing_key="celeriac.dead", **options)
    assert bench.recorder.record_queued_letters() == 4
    assert {letter.reason for letter in bench.all()} == {"malformed"}
    assert sorted(letter.body for letter in bench.all()) == [b"x", b"x", b"{", b"\xff\xfe"]


@pytest.mark.parametrize(
    "error", [RecordsError("RECORD-008", "the records failed: a value"), KeyError("any")]
)
def test_a_letter_that_the_database_refuses_is_kept_bare_and_does_not_hold_up_the_others(
    bench, monkeypatch, error
):
    ids = dead(bench, 3)
    insert = bench.records.insert_letters

    def refuse_one(batch):
        if any(letter.id == ids[1] and letter.task for letter in batch):
            raise error
        return insert(batch)

    monkeypatch.setattr(bench.records, "insert_letters", refuse_one)
    assert bench.recorder.record_queued_letters() == 3
    bare = bench.records.get(ids[1])
    assert bare.task is None
    assert bare.body == bench.records.get(ids[0]).body.replace(b"[0]", b"[1]")


@pytest.mark.slow
def test_settled_letters_are_pruned_by_the_plan_and_others_kept(bench, running, eventually):
    first, second = dead(bench, 2)
    bench.recorder.record_queued_letters()
    bench.records.discard(first)
    running(DeadLetterRecorder(bench.app, bench.records, keep=timedelta(0)))
    assert eventually(lambda: [letter.id for letter in bench.all()] == [second])


@pytest.mark.slow
def test_recorder_deletes_the_audit_entries_that_the_plan_does_not_keep(project, eventually):
    shop = project(plan='[celeriac]\nname = "shop"\nstate = "sqlite:///records.db"\nkeep_audit = "30d"\n')
    with closing(AuditLog("sqlite:///records.db", shop.folder)) as audit:
        for days in (29, 31):
            at = time.time() - days * 86_400
            audit.add_entry(
                AuditEntry(at=at, who="ana", via="cli", verb="purge", about=str(days), outcome="")
            )
        shop.start_celeriac("recorder")
        eventually(lambda: [entry.about for entry in audit.find()] == ["29"])


def test_catch_up_records_letters_that_a_killed_recorder_held(bench):
    (letter_id,) = dead(bench, 1)
    holding = subprocess.run([sys.executable, "-c", HOLDS_AND_DIES, bench.url], check=False)
    assert holding.returncode == 9
    assert bench.recorder.record_queued_letters() == 1
    assert bench.records.get(letter_id) is not None
