"""25 workers of 4 slots run a mixed load on one PostgreSQL server that allows 200 connections."""

from collections import Counter
from contextlib import closing

import psycopg
import pytest

from celeriac.plan import read_plan
from celeriac.plan.connections import estimate_connections
from servers.postgres_server import DISPOSABLE, running_postgres
from support.waiting import eventually

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]

WORKERS, ROUNDS, MAX_CONNECTIONS = 25, 150, 200
PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 4
replicas = {workers}

[tasks."shop.limited"]
key = "tenant"
concurrency = 2

[tasks."shop.rated"]
rate = "20/s"
"""
TASKS = """
import os, time
import celeriac
from celery import shared_task

def work(name, tenant=0, wait_s=0.06):
    time.sleep(wait_s)
    with open("runs", "a") as runs:
        runs.write(f"{name} {os.getpid()}\\n")
    return name

plain, limited, rated = (shared_task(name=f"shop.{name}")(work) for name in ("plain", "limited", "rated"))

@shared_task(name="shop.retried", bind=True)
def retried(self, name):
    if not self.request.retries:
        raise self.retry(countdown=1)
    return work(name)

@shared_task(name="shop.resumable")
def resumable(name):
    return celeriac.step("work", work, name)
"""
TASKS_PER_ROUND = 11
SEND = f"""
import celeriac
from celery import chord
app = celeriac.create_app("celeriac.toml")
from shop_tasks import *

# The slow tasks occupy every slot at once.
results = [plain.delay(f"slow-{{n}}", wait_s=10) for n in range({ROUNDS})]
for n in range({ROUNDS}):
    results += [
        limited.delay(f"limited-{{n}}", tenant=n % 10),
        rated.delay(f"rated-{{n}}"),
        retried.delay(f"retried-{{n}}"),
        resumable.delay(f"resumable-{{n}}"),
        plain.apply_async([f"delayed-{{n}}"], countdown=2),
        (plain.si(f"first-{{n}}") | plain.si(f"second-{{n}}")).delay(),
        chord([plain.si(f"left-{{n}}"), plain.si(f"right-{{n}}")], plain.si(f"body-{{n}}")).delay(),
    ]
for result in results:
    result.get(timeout=300)
"""
CLIENTS = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'celeriac'"


def test_many_workers_fit_into_one_postgres_server(project):
    with (
        running_postgres(DISPOSABLE | {"max_connections": str(MAX_CONNECTIONS)}) as server,
        psycopg.connect(server.url, autocommit=True) as observer,
        closing(project(plan=PLAN.format(broker=server.url, workers=WORKERS), tasks=TASKS)) as shop,
    ):
        counts = []

        def count_connections() -> int:
            counts.append(observer.execute(CLIENTS).fetchone()[0])
            return counts[-1]

        workers = []
        for replica in range(1, WORKERS + 1):
            workers.append(shop.start_celeriac("worker", "web", "--replica", str(replica)))
            # A few at a time, so that starting them does not starve those that are running.
            for worker in workers if replica == WORKERS else workers[:-3]:
                worker.wait_for_log(" ready", within=300)
        print(f"{count_connections()} connections before the load")
        sender = shop.start("python", "-c", SEND)
        eventually(lambda: count_connections() and not sender.is_running(), within=600, every=0.2)
        runs = [line.split() for line in (shop.folder / "runs").read_text().splitlines()]
        print(
            f"{len(runs)} tasks ran in {len({pid for _, pid in runs})} slots, with up to {max(counts)} connections"
        )
        assert sender.wait() == 0, sender.log
        assert Counter(Counter(name for name, _ in runs).values()) == {1: ROUNDS * TASKS_PER_ROUND}
        assert (server.folder / "postgres.log").read_text().count("too many clients") == 0
        assert all(worker.is_running() for worker in workers)
        eventually(lambda: count_connections() <= 3 * WORKERS, within=120, every=1)
        assert estimate_connections(read_plan(shop.folder / "celeriac.toml"), 4) < MAX_CONNECTIONS
