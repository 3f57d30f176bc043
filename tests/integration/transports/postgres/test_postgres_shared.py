"""A shared PostgreSQL: concurrent schema creation, and transaction pooling with PgBouncer."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
from celery import Celery, chord

from celeriac.app import create_app
from celeriac.backends import BACKENDS
from celeriac.backends.postgres_database import PostgresDatabase as Database
from celeriac.coordination import open_coordination
from celeriac.plan import read_plan
from celeriac.records import DeadLetterStore
from servers.pgbouncer_server import running_pgbouncer
from servers.postgres_server import PostgresServer

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
state = "{url}"
results = "{url}"
coordination = "{url}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "threads"
concurrency = 4

[records]
"""

TASKS = """\
from celery import shared_task


@shared_task(name="shop.add")
def add(x, y):
    return x + y


@shared_task(name="shop.total")
def total(parts):
    return sum(parts)
"""


def _use_results(url: str) -> None:
    database = Database(url)
    with database.autocommit_executor() as execute:
        execute(f"SELECT count(*) FROM {database.dialect.prefix}results", {})
    database.close()


def _use_coordination(url: str) -> None:
    store = open_coordination(url)
    assert store.acquire(f"claim {threading.get_ident()}", "me", timedelta(minutes=1))
    store.close()


def _use_records(url: str) -> None:
    records = DeadLetterStore(url)
    records.task_names()
    records.close()


def test_concurrent_starts_create_the_tables_once(
    postgres_server: PostgresServer,
) -> None:
    for _ in range(5):
        url, together = postgres_server.new_database(), threading.Barrier(9)

        def start(use: Callable[[str], None], url: str = url, together: threading.Barrier = together) -> None:
            together.wait()
            use(url)

        with ThreadPoolExecutor(9) as threads:
            uses = (_use_results, _use_coordination, _use_records) * 3
            for started in [threads.submit(start, use) for use in uses]:
                started.result()


def test_stores_leave_no_session_state_in_pgbouncer(
    postgres_server: PostgresServer, tmp_path: Path, project: Callable[..., Any]
) -> None:
    database = postgres_server.new_database()
    with running_pgbouncer(database, tmp_path, sessions=3) as url:
        shop = project(plan=PLAN.format(url=url), tasks=TASKS)
        shop.start_celeriac("up")
        app = create_app(read_plan(shop.folder / "celeriac.toml"))
        app.conf.include = []
        add = [app.signature("shop.add", (n, n)) for n in range(30)]
        for _ in range(3):
            assert chord(add, app.signature("shop.total"), app=app)().get(timeout=60) == 870
        with psycopg.connect(url, prepare_threshold=None, autocommit=True) as other:
            for _ in range(20):
                said = other.execute(
                    "SELECT current_setting('idle_in_transaction_session_timeout'), current_setting('lock_timeout'),"
                    " (SELECT count(*) FROM pg_prepared_statements), (SELECT count(*) FROM pg_listening_channels())"
                ).fetchone()
                assert said == ("0", "0", 0, 0)
        app.close()


def test_result_is_found_by_polling_behind_pgbouncer(
    postgres_server: PostgresServer, tmp_path: Path, time_budget: Callable[[float, float], None]
) -> None:
    with running_pgbouncer(postgres_server.new_database(), tmp_path, sessions=2) as url:
        app = Celery("t", broker="memory://", backend=url, set_as_current=False)
        app.loader.override_backends = BACKENDS
        app.backend.store_result("before", 1, "SUCCESS")
        storing = threading.Timer(0.5, app.backend.store_result, ("late", 2, "SUCCESS"))
        storing.start()
        started_at = time.monotonic()
        assert app.AsyncResult("late").get(timeout=60) == 2
        time_budget(time.monotonic() - started_at, 0.9)
        storing.join()
        app.close()
