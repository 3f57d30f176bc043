"""Running tasks during shutdown, and dead letters that cannot be written."""

import signal
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker

import celeriac
from applications.worker_shop import WorkerShop, take_letters
from celeriac.deadletters import LetterPublisher
from celeriac.tasks import Runtime
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings
from servers.redis_server import RedisServer
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
{broker}

[queues.default]

[letters]
after = 2
"""

TASKS = """\
import os, signal, time
from pathlib import Path
from celery import shared_task

def count(name):
    with open(f"{name}.runs", "a") as runs:
        runs.write(".")

@shared_task(name="shop.add")
def add(x, y):
    return x + y

@shared_task(name="shop.wait")
def wait(key, seconds):
    count(key)
    time.sleep(seconds)
    return key

@shared_task(name="shop.die")
def die(key):
    count(key)
    os.kill(os.getpid(), signal.SIGKILL)
"""

PROJ = """\
import os, celeriac
from celery.signals import worker_ready, worker_shutting_down

app = celeriac.create_app({conf})

# Celery announces a shutdown before the receivers have run, and a second signal could interrupt them.
@worker_ready.connect
def add_last_receiver(**_):
    worker_shutting_down.connect(lambda **_: os.write(1, b"signal handled\\n"), weak=False)
"""


def start_ready_worker(shop: WorkerShop) -> Any:
    worker = shop.start_worker("-c", "2", "-l", "INFO")
    worker.wait_for_log("ready.")
    return worker


def is_running(shop: WorkerShop, sent: Any) -> bool:
    """Whether a worker has told the broker that it runs the task, not only begun to."""
    view = open_admin(BrokerSettings(shop.app.conf.broker_url, shop.project.folder, {}, ()))
    try:
        found = view.find(sent.id)
    finally:
        view.close()
    return found is not None and found.state == "running"


@pytest.fixture
def shop(tmp_path: Any) -> Iterator[Any]:
    made: list[WorkerShop] = []

    def make(*, broker: str = "", conf: str = "") -> WorkerShop:
        folder = tmp_path / f"shop-{len(made)}"
        project = Project(folder, plan=PLAN.format(broker=broker), tasks=TASKS, environ={})
        made.append(WorkerShop(project, PROJ.format(conf=conf)))
        return made[-1]

    yield make
    for each in made:
        each.project.close()


@pytest.mark.full
def test_task_interrupted_by_cold_shutdowns_is_not_counted_as_a_crash(shop):
    shop = shop(conf="worker_soft_shutdown_timeout=0.0")
    sent = shop.app.send_task("shop.wait", ("slow", 600))
    for run in (1, 2, 3):
        worker = start_ready_worker(shop)
        # Celery forgets to cancel what a pool process runs but has not yet reported, and waits for its end.
        eventually(lambda run=run: shop.runs("slow") == run and is_running(shop, sent))
        worker.signal(signal.SIGQUIT)
        worker.wait(within=60)
    assert shop.take_letters() == []
    assert sent.state != "FAILURE"


@pytest.mark.full
def test_cold_shutdown_after_a_warm_one_does_not_wait_again(shop):
    shop = shop()
    worker = start_ready_worker(shop)
    finished = shop.app.send_task("shop.wait", ("short", 1))
    eventually(lambda: shop.runs("short"))
    assert worker.stop() == 0
    assert finished.get(timeout=60) == "short"

    worker = start_ready_worker(shop)
    dropped = shop.app.send_task("shop.wait", ("long", 600))
    eventually(lambda: shop.runs("long") == 1 and is_running(shop, dropped))
    worker.signal(signal.SIGTERM)
    worker.wait_for_log("signal handled")
    worker.signal(signal.SIGQUIT)
    worker.wait(within=60)
    assert shop.take_letters() == []


@pytest.mark.full
def test_poison_task_becomes_a_dead_letter_on_redis(shop, redis_server: RedisServer):
    redis_server.flush()
    shop = shop(broker=f'broker = "{redis_server.url}"')
    worker = start_ready_worker(shop)
    sent = shop.app.send_task("shop.die", ("poison",))
    [letter] = eventually(shop.take_letters, within=60)
    assert (letter.reason, letter.deliveries, shop.runs("poison")) == ("poison", 2, 2)
    assert eventually(lambda: sent.state == "FAILURE")
    assert shop.app.send_task("shop.add", (1, 2)).get(timeout=60) == 3
    assert worker.is_running()


@pytest.mark.full
def test_a_pool_whose_processes_are_spawned_runs_tasks_under_their_policies(shop):
    shop = shop(conf='worker_pool_start_method="spawn"')
    start_ready_worker(shop)
    assert shop.app.send_task("shop.add", (1, 2)).get(timeout=60) == 3


class Unreliable:
    """A dead-letter sink whose first writes fail."""

    def __init__(self, post: LetterPublisher, failures: int) -> None:
        self.post = post
        self.failures = failures

    def publish_dead_letter(self, message: Any, **death: Any) -> str:
        if self.failures:
            self.failures -= 1
            raise ConnectionError("the broker is gone")
        return self.post.publish_dead_letter(message, **death)


@pytest.mark.parametrize("kind", ["failed", "malformed", "unknown-task"])
def test_message_is_held_until_its_dead_letter_can_be_written(tmp_path, kind, caplog):
    plan = celeriac.Plan(name="shop", folder=tmp_path, queues={"default": celeriac.Queue()})
    app = celeriac.adopt(Celery("shop", set_as_current=False), plan)
    sink = Unreliable(LetterPublisher(app, "celeriac.dead"), failures=1)
    app.celeriac = Runtime(plan, sink)
    runs: list[int] = []

    @app.task(name="shop.fail", shared=False)
    def fail() -> None:
        runs.append(1)
        raise ValueError("no")

    with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=20):
        if kind == "malformed":
            with app.connection_for_write() as connection:
                connection.Producer().publish(
                    "x", routing_key="default", headers={"task": "shop.fail", "id": "x"}
                )
        else:
            app.send_task("shop.fail" if kind == "failed" else "shop.unknown")
        [letter] = eventually(lambda: take_letters(app))
    assert letter.reason == kind
    assert sink.failures == 0
    assert len(runs) == (1 if kind == "failed" else 0)
    assert "cannot write the dead letter" in caplog.text
