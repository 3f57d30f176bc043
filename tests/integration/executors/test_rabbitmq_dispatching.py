"""The default executor on RabbitMQ: no task waits for a busy slot, and short tasks are read ahead."""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from amqp.exceptions import NotFound
from celery import Celery

import celeriac
from faults.redis_faults import Proxy
from servers.rabbitmq_server import RabbitMQServer
from support.project import Project
from support.waiting import eventually

WITHIN_S = 60.0
PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${BROKER}"
results = "sqlite:///.celeriac/results.db"
[sending]
deadline = "60s"
[celery]
worker_pool_restarts = true
worker_soft_shutdown_timeout = 0.1
[queues.default]
[queues.other]
[pools.web]
queues = ["default", "other"]
concurrency = 2
mingle = false
"""
TASKS = """\
import ctypes, os, signal, time
from celery import shared_task, signals
from celeriac.executors.processes import dispatcher, task_socket
from celeriac.transports import pacing

# Tasks count as short and frequent on a slow machine too.
pacing._WORK_S, pacing._IDLE_S, pacing._MIN_RATE = 1e6, 1e6, 0
dispatcher.STALLED_S = float(os.environ["STALLED_S"])

def offer_and_quit(self, number, content, offer=task_socket.TaskSocket.offer):
    has_room = offer(self, number, content)
    if b"sigquit" in content and not os.path.exists("signalled"):
        os.mkdir("signalled")
        signal.raise_signal(signal.SIGQUIT)
    return has_room

task_socket.TaskSocket.offer = offer_and_quit

@signals.worker_init.connect
def configure_queue(sender, **_):
    queue = sender.app.amqp.queues["other"]
    queue.on_declared = lambda name, messages, consumers: None
    queue.no_ack = "NO_ACK" in os.environ

@shared_task(name="shop.work", bind=True, ignore_result=True)
def work(self, key, action=None, padding=""):
    info = self.request.delivery_info
    with open(f"{key}.runs", "a") as runs:
        print(self.request.id, info["deliveries"], bool(info["redelivered"]), len(padding), file=runs)
    if action == "die":
        os._exit(1)
    if action == "sleep":
        time.sleep(3600)
    if action == "block":
        # PyDLL keeps the GIL during the call, and `open` blocks until the test opens the pipe's other end.
        os.close(ctypes.PyDLL(None).open(f"{key}.pipe".encode(), os.O_RDONLY))

@shared_task(name="shop.stored")
def stored():
    time.sleep(3600)
"""


class Shop:
    """A worker with two slots and two queues, whose connection can be cut, and a client for it."""

    def __init__(self, project: Project, proxy: Proxy, url: str, adapts: bool) -> None:
        self.folder, self.proxy, self.adapts, self.pipes = project.folder, proxy, adapts, []
        self.worker = project.start_celeriac("worker", "web")
        project.write("client.toml", PLAN.replace("${BROKER}", url))
        self.app = celeriac.adopt(Celery("shop", set_as_current=False), self.folder / "client.toml")
        self.app.conf.include = []
        self.worker.wait_for_log("ready.", within=WITHIN_S)

    def send(self, key: str, *args: Any, **options: Any) -> str:
        return self.app.send_task("shop.work", (key, *args), ignore_result=True, **options).id

    def runs(self, key: str, at_least: int = 0) -> list[list[str]]:
        def read() -> list[list[str]]:
            path = self.folder / f"{key}.runs"
            return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []

        eventually(lambda: len(read()) >= at_least, within=WITHIN_S)
        return read()

    def occupy_a_slot(self) -> str:
        os.mkfifo(self.folder / f"{(key := uuid4().hex)}.pipe")
        self.send(key, "block")
        self.runs(key, at_least=1)
        return key

    def unblock(self, key: str) -> None:
        self.pipes.append(os.open(self.folder / f"{key}.pipe", os.O_RDWR))

    def run_short_tasks(self) -> None:
        for _ in range(20):
            self.send("warm")
        self.runs("warm", at_least=20)

    def declare(self, queue: str = "default") -> Any:
        with self.app.connection_for_read() as connection:
            return connection.default_channel.queue_declare(queue, passive=True)

    def wait_for_ready(self, count: int, queue: str = "default") -> None:
        def has_count() -> bool:
            with suppress(NotFound):
                return self.declare(queue).message_count == count
            return False

        eventually(has_count, within=WITHIN_S, every=0.1)

    def reserved(self) -> set[str]:
        replies = self.app.control.inspect(timeout=WITHIN_S, limit=1).reserved()
        return {task["id"] for tasks in replies.values() for task in tasks}

    def close(self) -> None:
        self.app.close()
        for pipe in self.pipes:
            os.close(pipe)


@pytest.fixture
def stalled_s() -> float:
    return 3600


@pytest.fixture
def pool() -> str:
    return "concurrency = 2"


@pytest.fixture
def variables() -> dict[str, str]:
    return {}


@pytest.fixture
def shop(
    rabbitmq_server: RabbitMQServer, project, stalled_s: float, pool: str, variables: dict[str, str]
) -> Iterator[Shop]:
    url, version = rabbitmq_server.new_vhost(), rabbitmq_server.ask("GET", "overview")["rabbitmq_version"]
    adapts = tuple(map(int, version.split(".")[:2])) >= (4, 3)
    with closing(Proxy(rabbitmq_server.port)) as proxy:
        environ = {
            "BROKER": url.replace(f":{rabbitmq_server.port}/", f":{proxy.port}/"),
            "STALLED_S": str(stalled_s),
            **variables,
        }
        plan = PLAN.replace("concurrency = 2", pool)
        with closing(Shop(project(plan=plan, tasks=TASKS, environ=environ), proxy, url, adapts)) as shop:
            yield shop


def read_ahead_behind_busy_slots(shop: Shop, *first: Any) -> tuple[list[str], list[str]]:
    """Occupy both slots, and have the worker hold 30 short tasks, after any `first` call."""
    if not shop.adapts:
        pytest.skip("RabbitMQ counts requeued messages before 4.3, so workers do not read ahead")
    shop.run_short_tasks()
    blockers = [shop.occupy_a_slot(), shop.occupy_a_slot()]
    if first:
        shop.send(*first)
    sent = [shop.send("short") for _ in range(30)]
    eventually(lambda: shop.reserved() >= set(sent), within=WITHIN_S)
    return blockers, sent


def test_tasks_wait_for_a_free_slot_and_survive_its_replacement(shop):
    assert "processes" in shop.worker.log
    first, second = shop.occupy_a_slot(), shop.occupy_a_slot()
    sent = [
        shop.send("waiting", None, "x" * 300_000, queue="other"),
        shop.send("waiting", None, "x" * 1000, queue="other", compression="zlib"),
    ]
    eventually(lambda: shop.reserved() == set(sent), within=WITHIN_S)
    assert shop.app.control.pool_restart(reply=True, limit=1, timeout=WITHIN_S)
    shop.unblock(second)
    assert shop.runs("waiting", at_least=2) == [
        [sent[0], "0", "False", "300000"],
        [sent[1], "0", "False", "1000"],
    ]
    shop.unblock(first)


def test_task_that_is_nearly_due_does_not_wait_for_a_particular_slot(shop):
    first = shop.occupy_a_slot()
    shop.send("soon", countdown=0.95)
    second = shop.occupy_a_slot()
    shop.unblock(first)
    shop.runs("soon", at_least=1)
    shop.unblock(second)


@pytest.mark.parametrize("stalled_s", [0.25])
def test_tasks_behind_slow_ones_return_to_their_queue_in_order(shop):
    shop.run_short_tasks()
    first, second = shop.occupy_a_slot(), shop.occupy_a_slot()
    # RabbitMQ puts a message first if its consumer is cancelled during the delivery, so the sends must end before that.
    shop.worker.signal_group(signal.SIGSTOP)
    sent = [shop.send("short") for _ in range(30)]
    shop.worker.signal_group(signal.SIGCONT)
    if shop.adapts:
        shop.worker.wait_for_log("because the tasks have become slow", within=WITHIN_S)
    # A consumer that replaces the cancelled one may hold as many messages as there are slots.
    eventually(lambda: shop.declare().message_count >= 28, within=WITHIN_S, every=0.1)
    assert shop.declare().consumer_count, "the queue must not look unused"
    shop.unblock(first)
    runs = shop.runs("short", at_least=30)
    order = [sent.index(run[0]) for run in runs]
    assert order == list(range(30)), f"{order}\n{shop.worker.log}"
    assert {run[1] for run in runs} == {"0"}
    shop.unblock(second)


@pytest.mark.parametrize("stalled_s", [3])
def test_urgent_task_overtakes_those_that_were_read_ahead_and_given_back(shop):
    if not shop.adapts:
        pytest.skip("workers do not read ahead before RabbitMQ 4.3")
    shop.run_short_tasks()
    blockers = [shop.occupy_a_slot(), shop.occupy_a_slot()]
    sent = [shop.send("short") for _ in range(30)]
    shop.worker.wait_for_log("because the tasks have become slow", within=WITHIN_S)
    eventually(lambda: shop.declare().message_count == 30, within=WITHIN_S, every=0.1)
    later, urgent = shop.send("short"), shop.send("short", priority=9)
    shop.unblock(blockers[0])
    assert [run[0] for run in shop.runs("short", at_least=32)] == [urgent, *sent, later]
    shop.unblock(blockers[1])


@pytest.mark.parametrize("stalled_s", [0.25])
def test_tasks_of_a_second_queue_move_to_an_idle_consumer(shop):
    blockers = [shop.occupy_a_slot(), shop.occupy_a_slot()]
    sent, received = {shop.send("mail", queue="other") for _ in range(2)}, []
    eventually(lambda: shop.reserved() == sent, within=WITHIN_S)
    with shop.app.connection_for_read() as connection:
        connection.default_channel.basic_consume("other", no_ack=True, callback=received.append)
        while len(received) < 2:
            connection.drain_events(timeout=WITHIN_S)
    assert {message.headers["id"] for message in received} == sent
    for key in blockers:
        shop.unblock(key)
    shop.send("afterwards", queue="other")
    shop.runs("afterwards", at_least=1)


def test_crash_counts_only_against_the_task_that_caused_it(shop):
    blockers, sent = read_ahead_behind_busy_slots(shop, "poison", "die")
    shop.unblock(blockers[0])
    shop.wait_for_ready(1, "celeriac.dead")
    assert len(shop.runs("poison")) == 3
    # A task that had just finished in the slot can run again.
    eventually(lambda: {run[0] for run in shop.runs("short")} == set(sent), within=WITHIN_S)
    assert {run[1] for run in shop.runs("short")} == {"0"}
    shop.unblock(blockers[1])


@pytest.mark.full
def test_stopping_worker_returns_the_waiting_tasks_before_its_running_ones_end(shop):
    blockers, _ = read_ahead_behind_busy_slots(shop)
    shop.worker.signal(signal.SIGTERM)
    shop.wait_for_ready(30)
    for key in blockers:
        shop.unblock(key)
    assert shop.worker.wait(within=WITHIN_S) == 0
    assert (shop.declare().message_count, shop.runs("short")) == (30, [])


@pytest.mark.full
def test_cancelled_queue_gets_its_waiting_tasks_back(shop):
    blockers, sent = read_ahead_behind_busy_slots(shop)
    assert shop.app.control.cancel_consumer("default", reply=True, limit=1, timeout=WITHIN_S)
    shop.wait_for_ready(30)
    shop.unblock(blockers[0])
    assert shop.app.control.add_consumer("default", reply=True, limit=1, timeout=WITHIN_S)
    assert [run[0] for run in shop.runs("short", at_least=30)] == sent
    shop.unblock(blockers[1])


def test_lost_connection_runs_no_task_twice(shop):
    blockers, sent = read_ahead_behind_busy_slots(shop)
    shop.proxy.cut()
    shop.worker.wait_for_log("connected to RabbitMQ again", within=WITHIN_S)
    # The redeliveries of the running tasks come first.
    eventually(lambda: shop.declare().consumer_count, within=WITHIN_S)
    for key in blockers:
        shop.unblock(key)
    shop.send("last")
    shop.runs("last", at_least=1)
    assert sorted(run[0] for run in shop.runs("short", at_least=30)) == sorted(sent)
    assert [len(shop.runs(key)) for key in blockers] == [1, 1]


@pytest.mark.parametrize("pool", ["concurrency = 2\nprefetch = 3"])
def test_rate_limited_task_waits_for_any_slot_and_follows_a_changed_limit(shop):
    first, second = shop.occupy_a_slot(), shop.occupy_a_slot()
    assert shop.app.control.rate_limit("shop.work", "1/h", reply=True, limit=1, timeout=WITHIN_S)
    shop.unblock(first)
    shop.send("token")
    shop.runs("token", at_least=1)
    os.mkfifo(shop.folder / "slow.pipe")
    sent = {shop.send("slow", "block"), shop.send("behind")}
    eventually(lambda: shop.reserved() == sent, within=WITHIN_S)
    assert shop.app.control.rate_limit("shop.work", "10/s", reply=True, limit=1, timeout=WITHIN_S)
    shop.runs("slow", at_least=1)
    shop.unblock(second)
    shop.runs("behind", at_least=1)
    shop.unblock("slow")


@pytest.mark.full
def test_rate_limited_tasks_are_not_read_ahead(shop):
    shop.run_short_tasks()
    assert shop.app.control.rate_limit("shop.work", "1/h", reply=True, limit=1, timeout=WITHIN_S)
    for _ in range(30):
        shop.send("limited")
    shop.runs("limited", at_least=1)
    # A consumer that replaces the cancelled one may hold as many messages as there are slots.
    eventually(lambda: shop.declare().message_count >= 25, within=WITHIN_S, every=0.1)
    assert len(shop.runs("limited")) == 1


@pytest.mark.full
def test_cold_shutdown_waits_until_a_message_has_been_dispatched(shop):
    shop.send("running", "sleep")
    shop.send("running", "sleep")
    shop.runs("running", at_least=2)
    shop.send("sigquit", queue="other")
    shop.worker.wait(within=WITHIN_S)
    assert "KeyError" not in shop.worker.log
    assert "Cold shutdown" in shop.worker.log
    shop.wait_for_ready(2)
    shop.wait_for_ready(1, "other")


@pytest.mark.full
def test_message_that_cannot_be_copied_blocks_no_other(shop, request):
    request.addfinalizer(partial(sys.setrecursionlimit, sys.getrecursionlimit()))
    sys.setrecursionlimit(2000)
    nested: list[Any] = []
    for _ in range(600):
        nested = [nested]
    headers = {"task": "shop.work", "id": str(uuid4()), "nested": nested}
    with shop.app.connection_for_write() as connection:
        channel = connection.default_channel
        message = channel.prepare_message('[["nested"], {}, {}]', 0, "application/json", "utf-8", headers)
        channel.basic_publish(message, routing_key="default")
    shop.send("next")
    shop.runs("next", at_least=1)


@pytest.mark.full
@pytest.mark.parametrize("variables", [{"NO_ACK": "1"}])
def test_time_limit_fails_a_task_from_a_queue_without_acknowledgements(shop):
    result = shop.app.send_task("shop.stored", queue="other", time_limit=0.5)
    eventually(lambda: result.state == "FAILURE", within=WITHIN_S)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["autoscale = { min = 1, max = 2 }\nprefetch = 10"])
def test_autoscaler_counts_the_tasks_that_wait_in_the_main_process(shop):
    for key in (shop.occupy_a_slot(), shop.occupy_a_slot()):
        shop.unblock(key)
