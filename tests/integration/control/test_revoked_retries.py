"""A revocation holds for the messages that a task sends afterwards, also on workers that were never told."""

import signal
from collections.abc import Iterator
from typing import Any

import pytest

from celeriac import create_app
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "sqlite:///.celeriac/results.db"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 4
"""
TASKS = """\
import time
from datetime import timedelta
from pathlib import Path
from celery import shared_task
import celeriac
from celeriac.errors import NotNow

@shared_task(name="shop.build", bind=True)
def build(self, name, how):
    is_first = name not in ran()
    with open("ran", "ab", buffering=0) as file:
        file.write(f"{name}\\n".encode())
    while not Path("go").exists():
        time.sleep(0.05)
    if how == "suspend":
        celeriac.sleep("rest", 1)
    elif is_first and how == "retry":
        raise self.retry(countdown=1)
    elif is_first:
        raise NotNow("FLOW-012", "The supplier is busy.", wait=timedelta(seconds=1))

def ran():
    return Path("ran").read_text().split() if Path("ran").exists() else []
"""
WAYS = ("retry", "defer", "suspend")


@pytest.fixture
def shop(request: pytest.FixtureRequest, project: Any) -> Project:
    broker, executor = request.param.split("-")
    url = "sqlite:///.celeriac/broker.db"
    if broker == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        url = server.url
    elif broker == "postgres":
        url = request.getfixturevalue("postgres_url")
    elif broker == "rabbitmq":
        url = request.getfixturevalue("rabbitmq_server").new_vhost()
    made: Project = project(plan=PLAN.format(broker=url, executor=executor), tasks=TASKS)
    return made


@pytest.fixture
def app(shop: Project) -> Iterator[Any]:
    with create_app(shop.folder / "celeriac.toml") as made:
        yield made


def ran(shop: Project) -> list[str]:
    path = shop.folder / "ran"
    return sorted(path.read_text().split()) if path.exists() else []


def revoke_and_replace_worker(shop: Project, app: Any, ways: tuple[str, ...]) -> tuple[list[Any], Any]:
    """Revoke running tasks, which send their next messages while their worker stops. One other task is kept."""
    worker = shop.start_celeriac("worker", "web")
    revoked = [app.send_task("shop.build", [way, way]) for way in ways]
    kept = app.send_task("shop.build", ["kept", "retry"])
    eventually(lambda: len(ran(shop)) == len(ways) + 1, within=90)
    eventually(lambda: app.control.revoke([result.id for result in revoked], reply=True, limit=1), within=60)
    worker.signal(signal.SIGTERM)
    worker.wait_for_log("Warm shutdown", within=60)
    shop.write("go", "")
    worker.wait()
    return revoked, kept


@pytest.mark.parametrize(
    "shop",
    ["redis-processes", "redis-prefork", "sqlite-threads", "postgres-processes", "rabbitmq-prefork"],
    indirect=True,
)
@pytest.mark.full
def test_revoked_task_does_not_continue_on_a_new_worker(shop: Project, app: Any) -> None:
    revoked, kept = revoke_and_replace_worker(shop, app, WAYS)
    shop.start_celeriac("worker", "web")
    eventually(lambda: all(result.ready() for result in (*revoked, kept)), within=90)
    assert [result.state for result in (*revoked, kept)] == ["REVOKED"] * 3 + ["SUCCESS"]
    assert ran(shop) == sorted([*WAYS, "kept", "kept"])


@pytest.mark.parametrize("shop", ["rabbitmq-processes", "rabbitmq-threads"], indirect=True)
@pytest.mark.full
def test_revocation_travels_with_the_message_if_the_store_is_lost(shop: Project, app: Any) -> None:
    revoked, kept = revoke_and_replace_worker(shop, app, WAYS[:2])
    plan = (shop.folder / "celeriac.toml").read_text()
    shop.write("celeriac.toml", plan.replace("[queues.", 'coordination = "sqlite:///other.db"\n[queues.'))
    forgotten = shop.celeriac("move", "--coordination", "--forget")
    assert forgotten.returncode == 0, forgotten.stderr
    shop.start_celeriac("worker", "web")
    eventually(lambda: all(result.ready() for result in (*revoked, kept)), within=90)
    assert [result.state for result in (*revoked, kept)] == ["REVOKED"] * 2 + ["SUCCESS"]


@pytest.mark.parametrize("shop", ["rabbitmq-processes"], indirect=True)
def test_retry_that_rabbitmq_cannot_remove_is_revoked_by_a_later_worker(shop: Project, app: Any) -> None:
    shop.write("go", "")
    waiting = app.send_task("shop.build", ["waiting", "retry"], retries=1, countdown=1)
    waiting.revoke()
    shop.start_celeriac("worker", "web")
    eventually(waiting.ready, within=90)
    assert (waiting.state, ran(shop)) == ("REVOKED", [])
