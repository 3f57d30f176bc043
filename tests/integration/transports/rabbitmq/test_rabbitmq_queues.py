"""Queue types on RabbitMQ, sharing queues with stock Celery, and rebuilding a queue."""

import json
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kombu import Connection

from servers.rabbitmq_server import RabbitMQServer, has_newer_rabbitmq, running_rabbitmq
from servers.redis_server import RedisServer
from support.project import Project

PLAN = """\
[celeriac]
name = "types"
imports = ["shop_tasks"]
broker = "${BROKER}"
results = "sqlite:///.celeriac/results.db"
[queues.default]
[queues.old]
type = "classic"
[queues.bounded]
max_length = 10
[queues.urgent]
[pools.web]
queues = ["default", "old", "bounded", "urgent"]
executor = "threads"
concurrency = 2
[tasks."shop.add"]
queue = "urgent"
priority = 5
"""
WITH_API = PLAN.replace("[celeriac]\n", '[celeriac]\nbroker_api = "${API:-}"\n')
TASKS = """\
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y
"""


NOTING = """\
import time
from celery import shared_task

def note(name, text):
    with open(name, "ab", buffering=0) as history:  # One write keeps concurrent lines intact.
        history.write(f"{text}\\n".encode())

@shared_task(name="shop.note")
def run(key, seconds=0.0):
    time.sleep(seconds)
    note("ended", key)

if __name__ == "__main__":
    import os
    import celeriac
    celeriac.create_app()
    for number in range(100_000):
        if os.path.exists("enough"):
            break
        run.apply_async((f"sent-{number}",), queue="default", countdown=2 if number % 10 == 0 else None)
        note("ok", f"sent-{number}")
        time.sleep(0.02)
"""

CLOCK_QUEUE = "celeriac.started.time"


def types(server: RabbitMQServer, url: str) -> dict[str, str]:
    found = server.ask("GET", f"queues/{url.rpartition('/')[2]}")
    # A worker reads the server's clock through a queue of its own, at any time.
    return {each["name"]: each["type"] for each in found if each["durable"] and each["name"] != CLOCK_QUEUE}


@pytest.mark.full
@pytest.mark.parametrize("said", ["", '[celery]\ntask_default_queue_type = "classic"\n'])
def test_new_queues_are_quorum_queues_unless_the_plan_says_otherwise(
    said: str, rabbitmq_server: RabbitMQServer, project: Callable[..., Project]
) -> None:
    url = rabbitmq_server.new_vhost()
    shop = project(plan=PLAN + said, tasks=TASKS, environ={"BROKER": url})
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready.", within=60)
    usual = "classic" if said else "quorum"
    assert types(rabbitmq_server, url) == {
        "default": usual, "old": "classic", "bounded": "classic", "urgent": "classic"
    }  # fmt: skip
    assert shop.celeriac("send", "shop.add", "1", "2", "--wait").stdout.strip().endswith("3")


STOCK = """\
import os
from celery import Celery

app = Celery("stock", broker=os.environ["BROKER"], backend=os.environ["RESULTS"])
app.conf.update(
    task_default_queue="shared", task_default_queue_type="quorum", task_create_missing_queue_type="quorum",
    task_default_exchange_type=os.environ["EXCHANGE"],
)

@app.task(name="stock.add")
def add(x, y):
    return x + y
"""
SHARING = """\
[celeriac]
name = "sharing"
imports = ["shop_tasks"]
broker = "${BROKER}"
results = "${RESULTS}"
[queues.default]
[queues.shared]
[queues.theirs]
[pools.web]
queues = ["default", "shared", "theirs"]
executor = "solo"
[tasks."stock.add"]
queue = "theirs"
"""


@pytest.mark.parametrize("exchange", ["direct", "topic"])
@pytest.mark.full
def test_stock_and_celeriac_processes_share_quorum_queues(
    exchange: str, rabbitmq_server: RabbitMQServer, redis_server: RedisServer, project: Callable[..., Project]
) -> None:
    environ = {
        "BROKER": rabbitmq_server.new_vhost(), "RESULTS": redis_server.database(1), "EXCHANGE": exchange
    }  # fmt: skip
    shop = project(plan=SHARING, tasks=TASKS, environ=environ)
    shop.write("stock.py", STOCK)
    # The stock side is first: its exchange is a topic where its delays are to wait at the broker.
    theirs = shop.start("celery", "-A", "stock", "worker", "-P", "solo", "-Q", "shared,theirs", "-l", "info")
    theirs.wait_for_log("ready", within=60)
    assert shop.celeriac("send", "stock.add", "1", "2", "--wait", "--unchecked").stdout.strip().endswith("3")
    theirs.signal(signal.SIGTERM)
    theirs.wait(within=60)
    shop.start_celeriac("worker", "web").wait_for_log("ready", within=60)
    send = "from stock import app; print(app.send_task('shop.add', (1, 2), countdown=1).get(timeout=60))"
    done = shop.run(sys.executable, "-c", send)
    assert done.stdout.strip() == "3", done.stderr


@pytest.mark.full
def test_remote_control_works_without_transient_non_exclusive_queues(
    tmp_path: Path, project: Callable[..., Project]
) -> None:
    if not has_newer_rabbitmq():
        raise FileNotFoundError("RabbitMQ 4 is not installed: run scripts/install-servers")
    refusing = "deprecated_features.permit.transient_nonexcl_queues = false\n"
    with running_rabbitmq(tmp_path, settings=refusing) as server:
        shop = project(plan=PLAN, tasks=TASKS, environ={"BROKER": server.url})
        shop.start_celeriac("worker", "web").wait_for_log("ready.", within=60)
        said = shop.run("celery", "-b", server.url, "inspect", "ping")
        assert "pong" in said.stdout, said.stdout + said.stderr


@pytest.mark.full
def test_management_api_provides_the_age_of_the_oldest_task(
    rabbitmq_server: RabbitMQServer, project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    environ = {"BROKER": rabbitmq_server.new_vhost(), "API": rabbitmq_server.api}
    shop = project(plan=WITH_API, tasks=TASKS, environ=environ)

    def ages() -> dict[str, float | None]:
        queues = json.loads(shop.celeriac("queues", "--json").stdout)["queues"]
        return {each["name"]: each["oldest_age_s"] for each in queues}

    # There are no ages when the management API responds too slowly.
    eventually(lambda: ages()["urgent"] == 0)
    sent = time.monotonic()
    shop.celeriac("send", "shop.add", "1", "2").check_returncode()
    eventually(lambda: (ages()["urgent"] or 0) >= 10, within=60)
    assert time.monotonic() - sent > 4, "the reported age exceeds the real age by more than a step"
    eventually(lambda: ages()["default"] == 0)


@pytest.mark.full
def test_queue_is_rebuilt_while_senders_and_workers_run(
    rabbitmq_server: RabbitMQServer, project: Callable[..., Project], eventually: Callable[..., Any]
) -> None:
    url = rabbitmq_server.new_vhost()
    shop = project(plan=WITH_API, tasks=NOTING, environ={"BROKER": url, "API": rabbitmq_server.api})
    with Connection(url) as connection:
        connection.default_channel.queue_declare(
            "default", durable=True, auto_delete=False, arguments={"x-max-priority": 3}
        )

    def keys(name: str) -> set[str]:
        path = shop.folder / name
        return set(path.read_text().split()) if path.exists() else set()

    worker = shop.start_celeriac("worker", "web")
    send = "import celeriac; celeriac.create_app(); import shop_tasks as t; t.run.delay('long', 5)"
    shop.run(sys.executable, "-c", send).check_returncode()
    sender = shop.start(sys.executable, "shop_tasks.py")
    eventually(lambda: len(keys("ended")) > 20, within=60)
    done = shop.celeriac("rebuild", "default")
    assert done.stdout.startswith("Recreated default with "), done.stderr
    before = len(keys("ended"))
    eventually(lambda: len(keys("ended")) > before + 20, within=60)
    shop.write("enough", "")
    assert sender.wait(within=60) == 0
    eventually(lambda: keys("ok") | {"long"} == keys("ended"), within=60)
    assert types(rabbitmq_server, url)["default"] == "quorum"
    assert not [name for name in types(rabbitmq_server, url) if name.startswith("celeriac.rebuild")]
    assert shop.celeriac("rebuild", "default").stdout == "default already matches the plan.\n"
    assert worker.is_running()


def test_rebuild_that_could_lose_tasks_is_refused(
    rabbitmq_server: RabbitMQServer, project: Callable[..., Project]
) -> None:
    url = rabbitmq_server.new_vhost()
    with Connection(url) as connection:
        connection.default_channel.queue_declare(
            "old", durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"}
        )
    shop = project(plan=PLAN, tasks=TASKS, environ={"BROKER": url, "API": rabbitmq_server.api})
    assert "BROKER-022" in shop.celeriac("rebuild", "old").stderr
    shop.write("celeriac.toml", WITH_API)
    assert "BROKER-023" in shop.celeriac("rebuild", "old").stderr
    assert "BROKER-015" in shop.celeriac("rebuild", "odl").stderr
    assert types(rabbitmq_server, url)["old"] == "quorum"
