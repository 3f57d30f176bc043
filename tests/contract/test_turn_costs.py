"""Taking a turn costs the same with 10 keys as with 100,000. Each store counts its own work."""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import timedelta

import psycopg
import pytest
from redis import Redis

from celeriac.connections import sqlite
from celeriac.coordination import open_coordination
from celeriac.coordination.permits import ConcurrencyPermitRequest, ParkTaskRequest, PermitStore
from celeriac.flow.identity import short_sha256_digest
from servers.postgres_server import running_postgres

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

LIMIT = "shop/limit/imports"


def park(permits: PermitStore, keys: list[str]) -> None:
    now = time.time_ns() // 1000
    requests = [
        ConcurrencyPermitRequest(LIMIT, 0, f"{key} {now + number}", now + number, 0, short_sha256_digest(key))
        for number, key in enumerate(keys)
    ]
    permits.park_tasks([ParkTaskRequest(request, "shop/imports", b"message") for request in requests])


def count_work(permits: PermitStore, read_total: Callable[[], int], name: str) -> int:
    """Park the calls of new keys and of one that is waiting, and release as many."""
    before = read_total()
    for number in range(4):
        park(permits, [f"{name} {number}"])
        park(permits, ["large"])
        handoffs = permits.release_next_parked_tasks(LIMIT, 2)
        permits.release_next_parked_tasks(LIMIT, 0)
        permits.confirm_released_tasks_published([(handoff, timedelta()) for handoff in handoffs])
    return read_total() - before


@pytest.fixture(params=["redis", "sqlite", "postgres"])
def counted_store(request, tmp_path, monkeypatch):
    """A URL, a function that returns the work so far, and how much deeper indexes may add to it."""
    with ExitStack() as stack:
        if request.param == "redis":
            url = request.getfixturevalue("redis_server").database(7)
            client = stack.enter_context(Redis.from_url(url))
            stack.callback(client.flushdb)
            yield url, lambda: sum(it["calls"] for it in client.info("commandstats").values()), 1.1
        elif request.param == "sqlite":
            steps, initialize = [], sqlite.Connection.__init__

            def count_steps(connection, *args, **kwargs):
                initialize(connection, *args, **kwargs)
                connection.set_progress_handler(lambda: steps.append(None), 20)

            monkeypatch.setattr(sqlite.Connection, "__init__", count_steps)
            yield f"sqlite:///{tmp_path}/store.db", steps.__len__, 1.1
        else:
            settings = {"shared_preload_libraries": "pg_stat_statements", "autovacuum": "off", "fsync": "off"}
            url = stack.enter_context(running_postgres(settings=settings)).new_database()
            db = stack.enter_context(psycopg.connect(url, autocommit=True))
            db.execute("CREATE EXTENSION pg_stat_statements")
            pages = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements WHERE query ~ 'celeriac_'"

            def count_pages() -> int:
                # Until autovacuum has done this, a release sorts the whole line, whatever its keys.
                db.execute("ANALYZE")
                return db.execute(pages).fetchone()[0]

            yield url, count_pages, 4


def test_the_work_does_not_depend_on_the_number_of_keys(counted_store):
    url, read_total, factor = counted_store
    with closing(open_coordination(url)) as store:
        park(store.permits, [*map(str, range(9)), *["large"] * 30])
        count_work(store.permits, read_total, "warm-up")
        few = count_work(store.permits, read_total, "few")
        park(store.permits, [str(number) for number in range(100_000)])
        many = count_work(store.permits, read_total, "many")
    print(f"{few} with 10 keys, {many} with 100,000")
    assert 0 < many <= few * factor
