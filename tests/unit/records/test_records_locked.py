"""The records database while another connection holds its lock."""

import sqlite3
from contextlib import closing

import pytest

from celeriac.connections import sqlite
from celeriac.errors import RecordsUnavailable
from celeriac.records import DeadLetterStore, Letter, LetterFilter, database

LETTER = Letter(id="a", reason="failed", queue="default", died_at=100.0, body=b"", digest="one")
EVERY = LetterFilter()


def test_locked_database_is_reported_as_unavailable_and_recovers(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "LOCK_WAIT_S", 0.1)
    records = DeadLetterStore("sqlite:///records.db", tmp_path)
    records.count(EVERY)
    holder = sqlite3.connect(tmp_path / "records.db", isolation_level=None)
    holder.execute("BEGIN IMMEDIATE")
    with pytest.raises(RecordsUnavailable, match="locked"):
        records.insert_letters([LETTER])
    holder.execute("ROLLBACK")
    holder.close()
    assert records.insert_letters([LETTER]) == 1
    records.close()


def test_full_disk_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "LOCK_WAIT_S", 0.1)
    monkeypatch.setattr(database, "disk_is_full", lambda path: path == tmp_path / "records.db")
    records = DeadLetterStore("sqlite:///records.db", tmp_path)
    with closing(sqlite3.connect(tmp_path / "records.db", isolation_level=None)) as holder:
        holder.execute("BEGIN EXCLUSIVE")
        with pytest.raises(RecordsUnavailable, match="the disk that holds the records is full"):
            records.count(EVERY)
    records.close()
