"""The `processes` executor on RabbitMQ: a prefetch count that adapts, heartbeats, and redeliveries between slots."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from uuid import uuid4

import pytest
from amqp.exceptions import NotFound
from celery import Celery

import celeriac
from celeriac.transports.rabbitmq.topology import IS_READ_AHEAD_ENABLED
from servers.project import Project
from servers.rabbitmq_server import RabbitMQServer
from servers.waiting import eventually

WITHIN_S = 90.0
PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "sqlite:///.celeriac/results.db"
[sending]
deadline = "60s"
[celery]
broker_heartbeat = {heartbeat_s}
[queues.default]
[pools.web]
queues = ["default"]
executor = "processes"
concurrency = 2
mingle = false
"""
TASKS = """\
import ctypes, os
from celery import shared_task
from celeriac.transports import delivery
from celeriac.transports.rabbitmq import read_ahead

# Let the prefetch count grow on a slow machine too.
delivery._FAST_BATCH_S = read_ahead._STALLED_S = 3600

@shared_task(name="shop.work", bind=True, ignore_result=True)
def work(self, key, action=None, padding=""):
    info = self.request.delivery_info
    with open(f"{key}.runs", "a") as runs:
        print(self.request.id, info["deliveries"], bool(info["redelivered"]), file=runs)
    if action == "die":
        os._exit(1)
    if action == "block":
        # PyDLL keeps the GIL during the call, and `open` blocks until the test opens the pipe's other end.
        os.close(ctypes.PyDLL(None).open(f"{key}.pipe".encode(), os.O_RDONLY))
"""


class Shop:
    """A worker with two slots, and a client for it."""

    def __init__(self, project: Project) -> None:
        self.folder, self.pipes = project.folder, []
        self.worker = project.start_celeriac("worker", "web")
        self.app = celeriac.adopt(Celery("shop", set_as_current=False), self.folder / "celeriac.toml")
        self.app.conf.include = []
        self.worker.wait_for_log("ready.", within=WITHIN_S)

    def send(self, key: str, *args: Any) -> str:
        return self.app.send_task("shop.work", (key, *args), ignore_result=True).id

    def runs(self, key: str, at_least: int = 0) -> list[list[str]]:
        def read() -> list[list[str]]:
            path = self.folder / f"{key}.runs"
            return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []

        eventually(lambda: len(read()) >= at_least, within=WITHIN_S)
        return read()

    def send_blocker(self) -> str:
        os.mkfifo(self.folder / f"{(key := uuid4().hex)}.pipe")
        self.send(key, "block")
        return key

    def occupy_a_slot(self) -> str:
        self.runs(key := self.send_blocker(), at_least=1)
        return key

    def unblock(self, key: str) -> None:
        self.pipes.append(os.open(self.folder / f"{key}.pipe", os.O_RDWR))

    def declare(self, queue: str) -> Any:
        with self.app.connection_for_read() as connection:
            return connection.default_channel.queue_declare(queue, passive=True)

    def ready_count(self, queue: str = "default") -> int:
        with suppress(NotFound):
            return self.declare(queue).message_count
        return 0

    def close(self) -> None:
        self.app.close()
        for pipe in self.pipes:
            os.close(pipe)


@contextmanager
def running_shop(folder: Path, url: str, heartbeat_s: int) -> Iterator[Shop]:
    plan = PLAN.format(broker=url, heartbeat_s=heartbeat_s)
    with (
        closing(Project(folder, plan=plan, tasks=TASKS, environ={})) as project,
        closing(Shop(project)) as shop,
    ):
        yield shop


@pytest.fixture(scope="module")
def shop(rabbitmq_server: RabbitMQServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running_shop(tmp_path_factory.mktemp("shop"), rabbitmq_server.new_vhost(), heartbeat_s=60) as shop:
        yield shop


@pytest.fixture
def adapts(rabbitmq_server: RabbitMQServer) -> bool:
    version = rabbitmq_server.ask("GET", "overview")["rabbitmq_version"]
    return IS_READ_AHEAD_ENABLED and tuple(map(int, version.split(".")[:2])) >= (4, 3)


@pytest.mark.parametrize("padding", [0, pytest.param(100_000, marks=pytest.mark.full)])
def test_tasks_behind_an_unexpectedly_slow_one_move_to_another_slot(shop, adapts, padding):
    def has_requeued_tasks() -> bool:
        first, other, short = shop.occupy_a_slot(), shop.occupy_a_slot(), uuid4().hex
        sent = [shop.send(short) for _ in range(60)]
        slow = shop.send_blocker()
        sent += [shop.send(short, None, "x" * padding) for _ in range(30)]
        shop.unblock(first)
        shop.runs(slow, at_least=1)
        eventually(lambda: shop.ready_count() == 30, within=WITHIN_S, every=0.1)
        # RabbitMQ still counts the cancelled consumer, so the queue does not look unused.
        assert shop.declare("default").consumer_count >= 2
        shop.unblock(other)
        shop.runs(short, at_least=90)
        shop.unblock(slow)
        # Both slots still work, and neither has kept a task.
        for key in [shop.occupy_a_slot(), shop.occupy_a_slot()]:
            shop.unblock(key)
        runs = shop.runs(short)
        assert [run[:2] for run in runs] == [[task_id, "0"] for task_id in sent]
        assert len(shop.runs(slow)) == 1
        return runs[-30][2] == "True"

    # A stall of the machine makes a short task look slow, which lowers the prefetch count.
    assert any(has_requeued_tasks() for _ in range(10 if adapts else 1)) == adapts


def test_crash_counts_only_against_the_task_that_caused_it(shop):
    first, other, short, poison = shop.occupy_a_slot(), shop.occupy_a_slot(), uuid4().hex, uuid4().hex
    for _ in range(60):
        shop.send(uuid4().hex[:2])
    shop.send(poison, "die")
    sent = [shop.send(short) for _ in range(30)]
    shop.unblock(first)
    shop.runs(short, at_least=30)
    shop.unblock(other)
    eventually(lambda: shop.ready_count("celeriac.dead"), within=WITHIN_S, every=0.25)
    assert len(shop.runs(poison)) == 3
    # A task that had just finished can run again.
    expected = {(task_id, "0") for task_id in sent}
    eventually(lambda: {tuple(run[:2]) for run in shop.runs(short)} == expected, within=WITHIN_S)


def test_redelivery_of_a_running_task_does_not_run_in_another_slot(shop, rabbitmq_server):
    running, vhost = shop.occupy_a_slot(), shop.app.conf.broker_url.rpartition("/")[2]

    def close_connections() -> bool:
        for connection in rabbitmq_server.ask("GET", f"vhosts/{vhost}/connections"):
            with suppress(HTTPError):  # It has ended already.
                rabbitmq_server.ask("DELETE", f"connections/{quote(connection['name'])}")
        return "connection to RabbitMQ lost" in shop.worker.log

    eventually(close_connections, within=WITHIN_S, every=1)
    # The other slot receives the redelivery first, and keeps working.
    shop.send(later := uuid4().hex)
    shop.runs(later, at_least=1)
    eventually(lambda: shop.ready_count() == 0, within=WITHIN_S)
    shop.unblock(running)
    for key in [shop.occupy_a_slot(), shop.occupy_a_slot()]:
        shop.unblock(key)
    assert len(shop.runs(running)) == 1


@pytest.mark.full
def test_slot_that_holds_the_gil_keeps_its_connection(rabbitmq_server, tmp_path):
    with running_shop(tmp_path, rabbitmq_server.new_vhost(), heartbeat_s=4) as shop:
        running = shop.occupy_a_slot()
        time.sleep(15)
        shop.unblock(running)
        for key in [shop.occupy_a_slot(), shop.occupy_a_slot()]:
            shop.unblock(key)
        assert len(shop.runs(running)) == 1
        assert "connection to RabbitMQ lost" not in shop.worker.log
