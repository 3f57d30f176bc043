"""Workers do not consume a paused queue, even after a restart, until it is resumed."""

import json
import time
import uuid
from collections.abc import Callable
from typing import Any

import pytest

from servers.sqs_server import REGION
from support.project import Project
from support.waiting import eventually

pytestmark = pytest.mark.typical

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${SHOP_BROKER:-sqlite:///.celeriac/broker.db}"
[queues.default]
[queues.low]
max_wait = "1s"
[pools.web]
queues = ["default", "low"]
concurrency = 2
"""
SQS = """
[celery.broker_transport_options]
queue_name_prefix = "${SHOP_PREFIX}"
wait_time_seconds = 1
"""
TASKS = """\
import time
from pathlib import Path
from celery import shared_task

@shared_task(name="shop.note")
def note(name):
    Path(name + ".begun").touch()
    while name == "long" and not Path("go").exists():
        time.sleep(0.02)
    Path(name).touch()
"""


@pytest.fixture(
    params=["sqlite", "redis", "rabbitmq", "sqs", pytest.param("postgres", marks=pytest.mark.full)]
)
def shop(request: pytest.FixtureRequest, project: Callable[..., Project]) -> Project:
    """A project on an empty broker of each kind."""
    plan, environ = PLAN, dict[str, str]()
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        environ = {"SHOP_BROKER": server.url}
    elif request.param == "rabbitmq":
        environ = {"SHOP_BROKER": request.getfixturevalue("rabbitmq_server").new_vhost()}
    elif request.param == "postgres":
        environ = {"SHOP_BROKER": request.getfixturevalue("postgres_url")}
    elif request.param == "sqs":
        server = request.getfixturevalue("sqs_server")
        plan += SQS
        environ = {
            "SHOP_BROKER": server.url,
            "SHOP_PREFIX": f"t{uuid.uuid4().hex[:8]}-",
            "AWS_DEFAULT_REGION": REGION,
        }
    return project(plan=plan, tasks=TASKS, environ=environ)


def send(shop: Project, queue: str, *arguments: Any) -> None:
    sent = shop.celeriac("send", "shop.note", *map(str, arguments), "--queue", queue)
    assert sent.returncode == 0, sent.stderr


def queue_low(shop: Project) -> dict[str, Any]:
    told = shop.celeriac("queues", "--json")
    return next(it for it in json.loads(told.stdout)["queues"] if it["name"] == "low")


@pytest.mark.full
def test_paused_queue_is_not_consumed_until_it_is_resumed(shop: Project) -> None:
    worker = shop.start_celeriac("worker", "web")
    send(shop, "low", "long")
    eventually((shop.folder / "long.begun").exists)
    assert shop.celeriac("pause", "queue:low").stdout == "paused queue low\n"
    worker.wait_for_log("queue low is paused", within=60)
    send(shop, "low", "first")
    send(shop, "default", "other")
    eventually((shop.folder / "other").exists)
    (shop.folder / "go").touch()
    eventually((shop.folder / "long").exists)

    worker.stop()
    worker = shop.start_celeriac("worker", "web")
    send(shop, "default", "after")
    eventually((shop.folder / "after").exists)
    time.sleep(1)
    assert not (shop.folder / "first.begun").exists()
    low = queue_low(shop)
    assert low["paused_at"]
    assert (low["ready"], low["is_late"], low["is_unread"]) == (1, False, False)
    assert shop.celeriac("pause", "queue:low").stdout == "queue low was paused already\n"

    assert shop.celeriac("resume", "queue:low").stdout == "resumed queue low\n"
    eventually((shop.folder / "first").exists, within=60)
    assert queue_low(shop)["paused_at"] is None


@pytest.mark.full
def test_timed_pause_is_reported_and_expires(project: Callable[..., Project]) -> None:
    shop = project(plan=PLAN, tasks=TASKS)
    assert shop.celeriac("pause", "queue:low", "--until", "1h").returncode == 0
    sent = shop.celeriac("send", "shop.note", "first", "--queue", "low", "--json")
    told = shop.celeriac("why", json.loads(sent.stdout)["task_id"]).stdout
    assert "waiting in queue low, next in line. That queue is paused until 20" in told
    assert "celeriac resume queue:low" in told
    assert "low is paused until 20" in shop.celeriac("status").stdout

    assert shop.celeriac("resume", "queue:low").returncode == 0
    assert shop.celeriac("pause", "queue:low", "--until", "5s").returncode == 0
    shop.start_celeriac("worker", "web")
    eventually((shop.folder / "first").exists)


@pytest.mark.parametrize(
    ("what", "code"),
    [
        ("low", "FLOW-011"),
        ("tasks:shop.*", "FLOW-011"),
        ("queue:lwo", "BROKER-015"),
        ("queue:celeriac.dead", "BROKER-017"),
    ],
)
def test_invalid_pause_target_is_a_coded_error(project: Callable[..., Project], what: str, code: str) -> None:
    refused = project(plan=PLAN, tasks=TASKS).celeriac("pause", what)
    assert refused.returncode == 1
    assert code in refused.stderr
