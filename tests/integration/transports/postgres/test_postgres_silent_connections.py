"""Connections to PostgreSQL that stop answering without being closed, as behind a NAT or after a failover."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from sqlalchemy.exc import OperationalError

from celeriac.connections import postgres_connection, postgres_listener, postgres_pool, sql
from celeriac.connections.postgres_connection import AutocommitConnection, NoAnswerError
from celeriac.connections.postgres_listener import NotificationChannel, NotificationListener
from celeriac.coordination import ABSENT, ConditionalWrite, open_coordination
from celeriac.coordination.sql import pipeline, stalls
from celeriac.errors import CoordinationUnavailable
from celeriac.plan.postgres import parse_url
from celeriac.system import silence
from celeriac.system.deadlines import deadline
from celeriac.system.pool_process import SLOT
from celeriac.system.running_tasks import RunningTasks
from faults.network_proxy import NetworkLink
from support.waiting import eventually

MINUTE = timedelta(minutes=1)
#: A timeout that no test waits for.
NEVER_S = 3600.0


@pytest.fixture
def link(postgres_url: str) -> Iterator[NetworkLink]:
    with NetworkLink(postgres_url) as opened:
        yield opened


@pytest.fixture
def observer(postgres_url: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        yield connection


def test_time_spent_connecting_does_not_make_a_request_late(postgres_url: str, monkeypatch) -> None:
    connect = postgres_connection._connect_to_any_host
    connecting_s = 0.0

    def connect_after_a_minute(*args):
        nonlocal connecting_s
        connecting_s += 60
        return connect(*args)

    with closing(open_coordination(postgres_url)) as store:
        assert store.load_document("key") is None
        # The server's clock cannot be advanced, so the call starts a minute in its past.
        started_at = store.clock.now() - 60
        store.close()
        monkeypatch.setattr(store, "clock", SimpleNamespace(is_stale=False, now=lambda: started_at))
        monkeypatch.setattr(pipeline, "time", SimpleNamespace(monotonic=lambda: connecting_s))
        monkeypatch.setattr(postgres_connection, "_connect_to_any_host", connect_after_a_minute)
        assert store.compare_and_swap("key", ABSENT, b"value") != ABSENT


def test_idle_connection_that_has_gone_silent_is_replaced(link: NetworkLink, monkeypatch) -> None:
    monkeypatch.setattr(sql, "PING_TIMEOUT_S", 0.2)
    monkeypatch.setattr(postgres_pool, "_TRUSTED_S", 0)
    with closing(open_coordination(link.url)) as store:
        assert store.acquire("before", "me", MINUTE)
        link.forget()
        assert store.acquire("after", "me", MINUTE)


def test_next_connection_releases_the_locks_of_a_silent_one(
    link: NetworkLink, observer, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(sql, "REPLY_TIMEOUT_S", NEVER_S)
    engine = sql.open_engine(link.url, tmp_path)
    with pytest.raises(OperationalError, match="no answer"), sql.open_connection(engine) as connection:
        connection.exec_driver_sql(
            "SET idle_in_transaction_session_timeout = 0; SELECT pg_advisory_xact_lock(1)"
        )
        link.forget()
        with deadline(0.2):
            connection.exec_driver_sql("SELECT 1")
    assert observer.execute("SELECT pg_try_advisory_xact_lock(1)").fetchone() == (False,)
    with sql.open_connection(engine):
        eventually(lambda: observer.execute("SELECT pg_try_advisory_xact_lock(1)").fetchone() == (True,))
    engine.dispose()


def test_blocked_store_ends_only_its_own_writer_that_has_frozen_in_a_pipeline(
    postgres_url: str, observer, monkeypatch
) -> None:
    monkeypatch.setattr(stalls, "_STALLED_AFTER_S", 0.1)
    monkeypatch.setattr(stalls, "_BLOCKED_AFTER_S", 0.1)
    observer.execute("CREATE TABLE celeriac_outbox (number int)")
    may_continue = threading.Event()
    stalled = """
        SELECT substring(query FROM 'celeriac.[a-z]+') FROM pg_stat_activity WHERE datname = current_database()
        AND state = 'active' AND wait_event = 'ClientRead' AND state_change < now() - interval '0.2s' ORDER BY 1"""

    def first_row_only():
        yield (1,)
        may_continue.wait()

    def freeze_before_commit(session, statement, values):
        if statement == "COMMIT" and threading.current_thread() is not threading.main_thread():
            session.pgconn.flush()
            may_continue.wait()
        send(session, statement, values)

    send = AutocommitConnection._send_statement
    with (
        closing(open_coordination(postgres_url)) as leader,
        closing(open_coordination(f"{postgres_url}?application_name=standby")) as standby,
        closing(psycopg.connect(postgres_url, application_name="celeriac")) as application,
        ThreadPoolExecutor() as pool,
        ExitStack() as cleanup,
    ):
        cleanup.callback(may_continue.set)
        term = leader.acquire("beat", "leader", MINUTE)
        versions = leader.compare_and_swap_many([ConditionalWrite(key, ABSENT, b"old") for key in "ab"])
        monkeypatch.setattr(AutocommitConnection, "_send_statement", freeze_before_commit)
        changes = [
            ConditionalWrite(key, version, b"new") for key, version in zip("ab", versions, strict=True)
        ]
        frozen = pool.submit(leader.compare_and_swap_many, changes, under=term)
        pool.submit(
            application.cursor().executemany, "INSERT INTO celeriac_outbox VALUES (%s)", first_row_only()
        )
        eventually(
            lambda: observer.execute(stalled).fetchall() == [("celeriac coordination",), ("celeriac_outbox",)]
        )

        with pytest.raises(CoordinationUnavailable), deadline(0.3):
            standby.acquire("beat", "standby", MINUTE)
        assert standby.compare_and_swap("a", versions[0], b"standby") != ABSENT
        assert observer.execute(stalled).fetchall() == [("celeriac_outbox",)]
        may_continue.set()
        assert isinstance(frozen.exception(), CoordinationUnavailable)


def test_request_that_arrives_after_a_reconnection_is_not_run(link: NetworkLink, observer) -> None:
    observer.execute("CREATE TABLE requests (number int)")
    url = parse_url(link.url)
    first = AutocommitConnection.open(url, NEVER_S, NEVER_S)
    backend = first.info.backend_pid
    link.delay_requests()
    with pytest.raises(NoAnswerError), deadline(0.2):
        first.execute("INSERT INTO requests VALUES (1)")
    AutocommitConnection.open(url, NEVER_S, NEVER_S).close()
    link.heal()
    eventually(
        lambda: not observer.execute("SELECT FROM pg_stat_activity WHERE pid = %s", [backend]).rowcount
    )
    assert observer.execute("SELECT * FROM requests").fetchall() == []


def test_connecting_ends_at_the_callers_deadline(link: NetworkLink, time_budget) -> None:
    link.cut()
    started_at = time.monotonic()
    with (
        closing(open_coordination(f"{link.url}?connect_timeout={NEVER_S:g}")) as store,
        pytest.raises(CoordinationUnavailable, match="timeout"),
        deadline(0.2),
    ):
        store.acquire("key", "me", MINUTE)
    time_budget(time.monotonic() - started_at, 1)


def test_stopping_process_gives_up_waiting_once_another_wait_has_timed_out(
    link: NetworkLink, monkeypatch
) -> None:
    url = parse_url(link.url)
    fetching, renewing = (AutocommitConnection.open(url, NEVER_S, NEVER_S) for _ in range(2))
    link.cut()
    with pytest.raises(NoAnswerError), deadline(0.1):
        renewing.execute("SELECT 1")
    threading.Timer(0.2, monkeypatch.setattr, (silence, "has_received_stop_signal", lambda: True)).start()
    with pytest.raises(NoAnswerError):
        fetching.execute("SELECT 1")
    with pytest.raises(psycopg.OperationalError, match="timeout"):
        AutocommitConnection.open(url, NEVER_S, NEVER_S)


def test_stopping_worker_waits_for_a_slow_server_until_its_last_outcome_is_stored(
    postgres_url: str, monkeypatch
) -> None:
    running = RunningTasks()
    monkeypatch.setattr(silence, "RUNNING", running)
    monkeypatch.setattr(postgres_connection, "_STOPPING_TIMEOUT_S", 0.3)
    monkeypatch.setattr(postgres_connection, "_USUAL_TIMEOUT_S", NEVER_S)
    monkeypatch.setattr(silence, "_LAST_OUTCOME_S", NEVER_S)
    monkeypatch.setattr(silence, "_silent_servers", set())
    connection = AutocommitConnection.open(parse_url(postgres_url), NEVER_S, NEVER_S)
    running.begin(1)
    SLOT._set_worker_stopping(stopping=True)
    assert not silence.is_stopping()
    connection.execute("SELECT pg_sleep(0.7)")
    running.end(1)
    assert silence.is_stopping()
    connection.execute("SELECT pg_sleep(0.7)")
    monkeypatch.setattr(silence, "_LAST_OUTCOME_S", 0.0)
    with pytest.raises(NoAnswerError):
        connection.execute("SELECT pg_sleep(60)")


@pytest.fixture
def subscribe() -> Iterator[Callable[..., list[str | None]]]:
    """Subscribe to a channel until the test ends, and return the list of its payloads."""
    subscriptions = []

    def add(listener: NotificationListener, channel: NotificationChannel) -> list[str | None]:
        payloads: list[str | None] = []
        subscriptions.append((listener, channel, payloads.append))
        listener.subscribe(channel, payloads.append)
        eventually(lambda: listener.is_listening(channel))
        return payloads

    yield add
    for listener, channel, subscriber in subscriptions:
        listener.unsubscribe(channel, subscriber)


def test_channels_share_one_connection_which_is_replaced_when_it_goes_silent(
    link: NetworkLink, observer, subscribe, monkeypatch
) -> None:
    listener = NotificationListener(parse_url(link.url))
    monkeypatch.setattr(postgres_listener, "REPLY_TIMEOUT_S", 1.0)
    queues, results = (subscribe(listener, NotificationChannel(name)) for name in ("queues", "results"))
    listeners = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND query ~ '^LISTEN'"
    eventually(lambda: observer.execute(listeners).rowcount == 1)
    link.forget()
    monkeypatch.setattr(postgres_listener, "PING_AFTER_S", 0.1)
    queues.clear()

    def hears_again() -> bool:
        observer.execute("NOTIFY queues, 'jobs'; NOTIFY results, 'done'")
        return "jobs" in queues and "done" in results

    eventually(hears_again)
    # Subscribers are told to read what they may have missed.
    assert queues[0] is None


def test_listener_gives_its_connection_to_a_store_that_was_refused(
    postgres_url: str, observer, subscribe
) -> None:
    name = observer.info.dbname
    observer.execute(f"CREATE ROLE {name} LOGIN CONNECTION LIMIT 1; ALTER DATABASE {name} OWNER TO {name}")
    url = postgres_url.replace("postgres@", f"{name}@")
    subscribe(NotificationListener(parse_url(url)), NotificationChannel("queues"))

    def acquires(store: Any) -> bool:
        try:
            return bool(store.acquire("key", "me", MINUTE))
        except CoordinationUnavailable:
            return False

    with closing(open_coordination(url)) as store:
        eventually(lambda: acquires(store), every=0.1)
