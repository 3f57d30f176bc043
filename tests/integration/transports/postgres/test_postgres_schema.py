"""The stores in a named schema of the application's database."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from datetime import timedelta

import psycopg
import pytest

from celeriac.backends.postgres_database import PostgresDatabase
from celeriac.coordination import open_coordination
from celeriac.plan import Plan
from celeriac.plan.postgres import parse_url
from celeriac.records.database import has_current_schema, upgrade_schema
from celeriac.stores import postgres, postgres_pool, sql
from celeriac.stores.sql import open_engine
from servers.pgbouncer_server import running_pgbouncer
from servers.postgres_server import DISPOSABLE, running_postgres

_TABLES = (
    "SELECT schemaname, tablename FROM pg_tables WHERE schemaname NOT IN ('pg_catalog', 'information_schema')"
)


@pytest.mark.parametrize("is_pooled", [False, True])
def test_stores_leave_the_tables_of_the_application_alone(postgres_server, tmp_path, is_pooled):
    database = postgres_server.new_database()
    with ExitStack() as stack:
        url = (
            stack.enter_context(running_pgbouncer(database, tmp_path, sessions=1)) if is_pooled else database
        )
        application = stack.enter_context(psycopg.connect(url, autocommit=True))
        application.execute("CREATE TABLE alembic_version AS SELECT 'theirs' AS version_num")
        plan = Plan(broker=f"{url}?schema=jobs")

        engine = open_engine(plan.state, tmp_path)
        stack.callback(engine.dispose)
        upgrade_schema(engine)
        with closing(open_coordination(plan.coordination)) as coordination:
            assert coordination.acquire("beat", "me", timedelta(minutes=5))
        with closing(PostgresDatabase(plan.results)) as results, results.autocommit_executor() as execute:
            assert execute("SELECT count(*) FROM jobs.celeriac_results", {}).fetchone() == (0,)

        assert has_current_schema(plan.state, tmp_path)
        tables = application.execute(_TABLES).fetchall()
        assert [table for table in tables if table[0] != "jobs"] == [("public", "alembic_version")]
        assert application.execute("SELECT version_num FROM alembic_version").fetchall() == [("theirs",)]


def test_further_connections_are_opened_on_demand_and_closed_later(postgres_url, tmp_path, monkeypatch):
    engine = open_engine(postgres_url, tmp_path)
    pool = postgres_pool.get_shared_connection_pool(parse_url(postgres_url))
    monkeypatch.setattr(postgres_pool, "_SPARE_IDLE_S", 3600)
    monkeypatch.setattr(postgres, "GROW_AFTER_S", 3600)
    with ThreadPoolExecutor() as threads:
        with sql.open_connection(engine):
            waiter = threads.submit(lambda: engine.connect().close())
            assert not wait([waiter], timeout=0.1).done
        waiter.result(60)
    assert len(pool._idle) == 1

    with sql.open_connection(engine), sql.open_connection(engine):
        pass
    assert len(pool._idle) == 2

    monkeypatch.setattr(postgres_pool, "_SPARE_IDLE_S", 0)
    with sql.open_connection(engine):
        pass
    assert len(pool._idle) == 1
    engine.dispose()


def test_further_connection_to_a_nearly_full_server_is_closed_at_once(tmp_path):
    with running_postgres(DISPOSABLE | {"max_connections": "12"}) as server, ExitStack() as others:
        for _ in range(9):
            others.enter_context(psycopg.connect(server.url))
        engine = open_engine(server.url, tmp_path)
        with sql.open_connection(engine), sql.open_connection(engine):
            pass
        assert len(postgres_pool.get_shared_connection_pool(parse_url(server.url))._idle) == 1
        engine.dispose()


def test_stores_of_one_schema_share_a_connection_until_the_last_is_closed(postgres_url, tmp_path):
    def backend_pid(engine):
        with sql.open_connection(engine) as connection:
            return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()

    first, second = (open_engine(f"{postgres_url}?schema=jobs", tmp_path) for _ in range(2))
    pid = backend_pid(first)
    assert backend_pid(second) == pid
    sql.close_engine(first)
    assert backend_pid(second) == pid
    sql.close_engine(second)
    assert backend_pid(second) != pid
    sql.close_engine(second)


def test_engine_leaves_nothing_behind_on_the_connection_of_the_results(postgres_url, tmp_path):
    query = "SELECT concat(pg_backend_pid(), current_setting('search_path'), current_setting('lock_timeout'))"
    engine = open_engine(f"{postgres_url}?schema=jobs", tmp_path)
    with closing(PostgresDatabase(postgres_url)) as results:
        with results._session() as session:
            session.execute("SELECT 1", prepare=True)
            before = session.fetch_value(query)
        with sql.open_connection(engine) as connection:
            assert connection.exec_driver_sql(query).scalar() == f"{session.info.backend_pid}jobs15s"
            connection.exec_driver_sql("CREATE TABLE public.uncommitted ()")
        with results._session() as session:
            assert session.fetch_value(query) == before
            assert session.execute("SELECT to_regclass('uncommitted')").fetchone() == (None,)
            assert session.autocommit
    sql.close_engine(engine)
