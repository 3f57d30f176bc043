"""The tasks, the sender and the worker killer of the PostgreSQL crash test, which copies this module into its project.

Every process appends lines to plain files, so the evidence does not depend on Celeriac or on the database.
"""

import gc
import importlib
import itertools
import os
import pkgutil
import random
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import sqlalchemy
from celery import shared_task

import celeriac
from celeriac.cli.main import main as command_line
from celeriac.plan.workers import POOLS as POOL_CLASSES

SENDS_PER_S = 12
#: Half of the killed workers are `solo`, which starts fastest.
POOLS = ("solo", "threads", "solo", "processes", "solo", "prefork")
_OWN_PACKAGES = (
    "app backends cli connections coordination deadletters executors fast_paths flow internals observe publish "
    "records tasks transports.postgres worker"
)
PRELOADED_PACKAGES = (
    *(f"celeriac.{name}" for name in _OWN_PACKAGES.split()),
    *(f"celery.{name}" for name in ("app", "apps", "bin", "events", "fixups", "loaders", "utils", "worker")),
    *(
        "kombu.utils",
        "kombu.transport.virtual",
        "sqlalchemy.dialects.postgresql",
        "alembic.runtime",
        "alembic.script",
    ),
)
PRELOADED_MODULES = (
    *(f"celery.concurrency.{name}" for name in ("prefork", "solo", "thread")),
    *("alembic.command", "alembic.config", "concurrent.futures.thread", "kombu.pidbox"),
)


def record(name, text):
    with open(name, "ab", buffering=0) as file:  # noqa: PTH123 - one write keeps concurrent lines intact
        file.write(f"{text}\n".encode())


@shared_task(name="crash.work")
def work(key):
    record("started", key)
    Path("busy", str(os.getsid(0))).touch()
    time.sleep(0.02)
    record("ended", key)


@shared_task(name="crash.check", queue="steady")
def check(key):
    record("ended", key)
    record("checked", key)


def send(kind, key, engine):
    """Send tasks in one of several ways, and return the id of each by its key."""
    match kind:
        case "steady":
            return {key: check.apply_async((key,), queue="steady").id}
        case "countdown":
            return {key: work.apply_async((key,), countdown=1).id}
        case "batch":
            keys = [f"{key}.{number}" for number in range(3)]
            results = celeriac.send_many(work.s(part) for part in keys)
            return {part: result.id for part, result in zip(keys, results, strict=True)}
        case "commit" | "rollback":
            with engine.connect() as connection, connection.begin() as transaction:
                connection.execute(sqlalchemy.text("INSERT INTO orders VALUES (:key)"), {"key": key})
                with celeriac.outbox(connection):
                    result = work.delay(key)
                if kind == "rollback":
                    transaction.rollback()
                    return {}
            return {key: result.id}
    return {key: work.delay(key).id}


def run_sender():
    """Send tasks until the file `stop` exists."""
    celeriac.create_app().finalize()
    engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://", 1))
    kinds = itertools.cycle(
        ("plain", "countdown", "commit", "batch", "plain", "steady", "commit", "rollback")
    )
    for number, kind in enumerate(kinds):
        if Path("stop").exists():
            return
        try:
            accepted = send(kind, f"{kind}-{number}", engine)
        except (celeriac.errors.CeleriacError, sqlalchemy.exc.DBAPIError) as error:
            record(
                "rejected" if "Nothing was sent" in str(error) else "in-doubt", f"{kind}-{number} {error!r}"
            )
        else:
            for key, task_id in accepted.items():
                record("accepted", f"{key} {task_id}")
        time.sleep(1 / SENDS_PER_S)


def preload():
    # Celery reads this when it is imported, which is normally after the command has set it.
    os.environ["CELERY_CUSTOM_WORKER_POOL"] = POOL_CLASSES["processes"]
    for package in PRELOADED_PACKAGES:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            with suppress(Exception):  # The module is a script, or needs an optional library.
                importlib.import_module(module.name)
    for name in PRELOADED_MODULES:
        importlib.import_module(name)
    gc.freeze()


def fork_worker(pool, replica):
    """Run `celeriac worker` in a fork, which saves the imports. The worker leads a new session."""
    if pid := os.fork():
        return pid
    try:
        os.setsid()
        sys.argv = ["celeriac", "worker", pool, "--replica", str(replica)]
        command_line()
    finally:
        os._exit(1)


def run_killer(workers):
    """Until the file `stop` exists, start workers and kill each one shortly after it has started a task."""
    preload()
    Path("busy").mkdir(exist_ok=True)
    rng, starts = random.Random(0), enumerate(itertools.cycle(POOLS), start=1)
    pools, kill_at = {}, {}
    while not Path("stop").exists():
        if len(pools) < workers:
            replica, pool = next(starts)
            pools[fork_worker(pool, replica)] = pool
        time.sleep(0.01)
        for pid in list(pools):
            if os.waitpid(pid, os.WNOHANG)[0]:
                record("exited", pools.pop(pid))
            elif pid not in kill_at:
                if Path("busy", str(pid)).exists():
                    kill_at[pid] = time.monotonic() + rng.uniform(0, 0.15)
            elif time.monotonic() > kill_at[pid]:
                os.killpg(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
                Path("busy", str(pid)).unlink()
                del kill_at[pid]
                record("killed", pools.pop(pid))
    for pid in pools:
        # The newest worker may not lead its own process group yet.
        os.kill(pid, signal.SIGKILL)
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
