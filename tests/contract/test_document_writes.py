"""Writes of documents to PostgreSQL that arrive late, take long, or meet those of an earlier release."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from celeriac.coordination import ABSENT, ConditionalWrite, open_coordination
from celeriac.errors import CoordinationUnavailable
from support.waiting import eventually

LOCK = "SELECT FROM celeriac.celeriac_documents WHERE key = %s FOR UPDATE"
IS_BLOCKING = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"


@pytest.fixture
def store(postgres_url):
    with closing(open_coordination(postgres_url)) as opened:
        yield opened


@pytest.mark.parametrize("size", [1, 100_000])
def test_a_write_that_arrives_late_changes_nothing(store, monkeypatch, size):
    version = store.compare_and_swap("old", ABSENT, b"first")
    sent_at = store.clock.now() - 600
    monkeypatch.setattr(store.clock, "now", lambda: sent_at)
    for key, expected in (("old", version), ("new", ABSENT)):
        with pytest.raises(CoordinationUnavailable, match="after its deadline"):
            store.compare_and_swap(key, expected, bytes(size))
    assert store.load_documents(["old", "new"]) == [(b"first", version), None]


@pytest.mark.full
def test_a_long_upload_only_has_to_start_in_time(store, postgres_url, monkeypatch):
    version = store.compare_and_swap("large", ABSENT, b"")
    monkeypatch.setattr("celeriac.coordination.sql.pipeline.time_left_s", lambda _: 3.0)
    with ThreadPoolExecutor() as threads, psycopg.connect(postgres_url) as other:
        # The lock delays the large statement as a slow network would.
        other.execute(LOCK, ["large"])
        write = threads.submit(store.compare_and_swap, "large", version, bytes(100_000))
        eventually(lambda: other.execute(IS_BLOCKING).fetchall())
        other.execute("SELECT pg_sleep(3.2)")
    assert store.load_document("large") == (bytes(100_000), write.result())


def test_existing_documents_are_locked_before_any_is_created(store, postgres_url):
    version = store.compare_and_swap("b", ABSENT, b"")
    changes = [ConditionalWrite("a", ABSENT, b"ours"), ConditionalWrite("b", version, b"ours")]
    with ThreadPoolExecutor() as threads, psycopg.connect(postgres_url) as earlier_release:
        earlier_release.execute(LOCK, ["b"])
        write = threads.submit(store.compare_and_swap_many, changes)
        eventually(lambda: earlier_release.execute(IS_BLOCKING).fetchall())
        earlier_release.execute("INSERT INTO celeriac.celeriac_documents VALUES ('a', 'theirs', 1, NULL)")
    assert store.load_documents(["a", "b"]) == [(b"theirs", 1), (b"ours", write.result()[1])]
