"""Every store works with the settings of the application's database: isolation, encoding, role and replication."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from kombu import Connection

import celeriac
from celeriac.coordination import ABSENT, open_coordination
from celeriac.errors import BrokerUnavailable, CeleriacError
from celeriac.records import DeadLetterStore, Letter
from celeriac.system.deadlines import deadline
from servers.pgbouncer_server import running_pgbouncer
from servers.postgres_server import PostgresServer, running_postgres
from support.waiting import eventually

TRANSPORT = "celeriac.transports.postgres.transport:Transport"
MINUTE = timedelta(minutes=1)

DJANGO_SETTINGS = """\
DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql", "NAME": "{name}", "USER": "postgres", "HOST": "127.0.0.1",
    "PORT": {port}, "OPTIONS": {{"assume_role": "{role}"}},
}}}}
"""
USE_EVERY_STORE = """
from datetime import timedelta
import celeriac
from celeriac.coordination import open_coordination
from celeriac.records import DeadLetterStore

plan = celeriac.Plan(broker="django://default")
app = celeriac.create_app(plan)
app.send_task("shop.ship")
app.backend.store_result("done", 1, "SUCCESS")
assert app.AsyncResult("done").get(timeout=60) == 1
assert open_coordination(plan.coordination).acquire("key", "me", timedelta(minutes=1))
DeadLetterStore(plan.state).task_names()
"""


def run_sql(url: str, statement: str) -> list[Any]:
    with psycopg.connect(url, autocommit=True, prepare_threshold=None, client_encoding="utf8") as connection:
        cursor = connection.execute(statement.encode())
        return cursor.fetchall() if cursor.description else []


@pytest.mark.full(except_for=["direct"])
@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pgbouncer"])
def test_concurrent_writers_succeed_if_the_default_is_serializable(
    postgres_url: str, tmp_path: Path, is_pooled: bool
) -> None:
    name = postgres_url.rpartition("/")[2]
    run_sql(postgres_url, f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    with ExitStack() as stack:
        url = (
            stack.enter_context(running_pgbouncer(postgres_url, tmp_path, sessions=4))
            if is_pooled
            else postgres_url
        )

        def count(_: int) -> None:
            with closing(open_coordination(url)) as store:
                for _ in range(25):
                    store.add_to_counter("calls", timedelta(days=1))

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(count, range(4)))
        with closing(open_coordination(url)) as store:
            assert store.add_to_counter("calls", timedelta(days=1), 0) == 100


@pytest.mark.parametrize("encoding", ["LATIN1", "WIN1251", "EUC_JP", "EUC_TW", "SQL_ASCII"])
@pytest.mark.full(except_for=["LATIN1", "SQL_ASCII"])
def test_any_text_is_stored_in_any_encoding(
    postgres_server: PostgresServer, tmp_path: Path, encoding: str
) -> None:
    name, text = f"db_{uuid4().hex}", "é €Łж語😀"
    run_sql(postgres_server.url, f"CREATE DATABASE {name} ENCODING '{encoding}' TEMPLATE template0")
    url = f"{postgres_server.url.rpartition('/')[0]}/{name}"
    plan = celeriac.Plan(broker=url, folder=tmp_path)
    with closing(celeriac.create_app(plan)) as app:
        app.backend.store_result(text, text, "SUCCESS")
        assert app.AsyncResult(text).get(timeout=60) == text
    with Connection(url, transport=TRANSPORT) as connection:
        connection.Producer().publish("body", routing_key=text, headers={"id": text, "task": text})
        assert connection.default_channel.basic_get(text).delivery_info["queue"] == text
    with closing(open_coordination(plan.coordination)) as store:
        store.compare_and_swap(f"{text}:one", ABSENT, b"value")
        assert store.document_keys(text) == [f"{text}:one"]
        assert store.load_documents([f"{text}:one"])[0] is not None
    with closing(DeadLetterStore(plan.state)) as records:
        fields = {"task": text, "task_id": text, "message": text}
        records.insert_letters(
            [
                Letter(
                    id="one", reason="failed", queue=text, died_at=time.time(), body=b"", digest="", **fields
                )
            ]
        )
        letter = records.get("one")
        assert letter is not None
        assert (letter.queue, letter.task, letter.message) == (text,) * 3
    if encoding == "LATIN1":
        # Other clients, including earlier releases, still read the characters that the encoding has.
        assert run_sql(url, "SELECT left(message, 2) FROM celeriac.letters") == [("é ",)]


@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pgbouncer"])
@pytest.mark.full
def test_every_store_assumes_the_role_of_a_django_database(
    postgres_url: str, tmp_path: Path, is_pooled: bool
) -> None:
    name, role = postgres_url.rpartition("/")[2], f"Owner's 100% {uuid4().hex}"
    run_sql(postgres_url, f'CREATE ROLE "{role}"; GRANT CREATE ON DATABASE {name} TO "{role}"')
    with ExitStack() as stack:
        url = (
            stack.enter_context(running_pgbouncer(postgres_url, tmp_path, sessions=1))
            if is_pooled
            else postgres_url
        )
        port = url.rpartition(":")[2].partition("/")[0]
        (tmp_path / "site_settings.py").write_text(DJANGO_SETTINGS.format(name=name, port=port, role=role))
        environment = os.environ | {"DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": str(tmp_path)}
        subprocess.run([sys.executable, "-c", USE_EVERY_STORE], cwd=tmp_path, env=environment, check=True)
        assert run_sql(url, "SELECT DISTINCT tableowner FROM pg_tables WHERE schemaname = 'celeriac'") == [
            (role,)
        ]
        assert run_sql(url, "SELECT current_user") == [("postgres",)]


@pytest.fixture(scope="module")
def own_server() -> Iterator[PostgresServer]:
    with running_postgres() as server:
        yield server


def require_standby(server: PostgresServer, names: str) -> None:
    run_sql(server.url, f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
    run_sql(server.url, "SELECT pg_reload_conf()")


def count_waiting_for_standby(server: PostgresServer) -> int:
    return run_sql(server.url, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")[0][0]


@pytest.mark.full(except_for=["direct"])
@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pgbouncer"])
def test_writes_that_time_out_without_a_standby_leave_no_backends(
    own_server: PostgresServer, tmp_path: Path, is_pooled: bool
) -> None:
    if is_pooled and not psycopg.capabilities.has_cancel_safe():
        pytest.skip("cancelling through a pooler needs libpq 17")
    with ExitStack() as stack:
        url = own_server.new_database()
        if is_pooled:
            url = stack.enter_context(running_pgbouncer(url, tmp_path, sessions=20))
        store = stack.enter_context(closing(open_coordination(url)))
        broker = stack.enter_context(Connection(url, transport=TRANSPORT))
        channel = broker.default_channel
        message = channel.prepare_message("once", 0, "text/plain", "utf-8", {}, {})
        store.acquire("first", "me", MINUTE)
        channel.ensure_tables()
        require_standby(own_server, "missing")
        stack.callback(require_standby, own_server, "")

        def lease_times_out() -> bool:
            try:
                with deadline(0.3):
                    return not store.acquire(uuid4().hex, "me", MINUTE)
            except CeleriacError:
                return True

        # The server applies the setting a moment later.
        eventually(lease_times_out)
        for _ in range(3):
            assert lease_times_out()
            # A retry finds that the message is stored, but must not be confirmed without the standby.
            with pytest.raises(BrokerUnavailable), deadline(0.3):
                channel.basic_publish(message, "", "jobs")
        eventually(lambda: count_waiting_for_standby(own_server) <= 2)
        require_standby(own_server, "")
        channel.basic_publish(message, "", "jobs")
        assert channel.queue_declare("jobs").message_count == 1
