"""A writer of the records that vanishes while it holds their lock."""

from contextlib import closing

import psycopg

from celeriac.records import RunStore, locks
from celeriac.records.database import _POSTGRES_RUNS_LOCK
from support.waiting import eventually


def test_writer_ends_only_the_holder_that_has_stalled_in_a_pipeline(postgres_url, monkeypatch):
    monkeypatch.setattr(locks, "STALLED_AFTER_S", 1.0)
    with (
        closing(RunStore(postgres_url)) as runs,
        closing(psycopg.connect(postgres_url, autocommit=True)) as other,
        closing(psycopg.connect(postgres_url)) as vanished,
    ):
        other.execute("SELECT pg_advisory_lock(1)")
        server = vanished.pgconn
        server.enter_pipeline_mode()
        lock = f"SELECT pg_advisory_xact_lock({_POSTGRES_RUNS_LOCK})"
        for statement in ("BEGIN", "SET idle_in_transaction_session_timeout = 100", lock):
            server.send_query_params(statement.encode(), None)
        server.flush()
        stalled = "SELECT FROM pg_stat_activity WHERE query = %s AND state_change < now() - interval '1s'"
        eventually(lambda: other.execute(stalled, (lock,)).rowcount)

        with runs._transaction_with_merge_lock():
            eventually(lambda: not other.execute(stalled, (lock,)).rowcount)
