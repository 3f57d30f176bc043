"""A deploy that adds a task leaves no dead letter, although old workers receive its calls."""

import itertools
import json
import random
import threading
from collections import Counter
from contextlib import closing

import pytest

from applications.crash_shop import broker_url
from celeriac import create_app
from support.diagnosis import assert_no_problem
from support.waiting import eventually

PLAN = """
[celeriac]
imports = ["shop_tasks"]
broker = "{broker}"

[queues.default]

[pools.web]
queues = ["default"]
concurrency = 2
executor = "{executor}"
{tables}
"""
#: Each release adds a task, which an existing task sends.
TASKS = """
import os, time
from celery import current_app, shared_task

RELEASE = int(os.environ.get("RELEASE", 0))

def note(name, value):
    with open(name, "a") as file:
        print(value, file=file)

@shared_task(name="order")
def order(number):
    time.sleep(0.05)
    note("orders", number)
    current_app.send_task(f"receipt{RELEASE}", (number,))

def receipt(number):
    note("receipts", number)

for release in range(RELEASE + 1):
    shared_task(name=f"receipt{release}")(receipt)
"""


class Shop:
    def __init__(self, project, broker, executor="processes", tables=""):
        self.project = project(plan=PLAN.format(broker=broker, executor=executor, tables=tables), tasks=TASKS)
        self.app = create_app(self.project.folder / "celeriac.toml")
        self._replicas = itertools.count(1)

    def start(self, release):
        self.project.environ["RELEASE"] = str(release)
        worker = self.project.start_celeriac("worker", "web", "--replica", str(next(self._replicas)))
        worker.wait_for_log("ready.", within=120)
        return worker

    def notes(self, name):
        path = self.project.folder / name
        return Counter(map(int, path.read_text().split())) if path.exists() else Counter()

    def read(self, *command):
        return json.loads(self.project.celeriac(*command, "--json").stdout)

    def close(self):
        self.app.close()


def deploy_under_load(shop, deploys):
    sent, is_over = [], threading.Event()

    def send():
        # With a regular rhythm, RabbitMQ's round robin can give the new worker every call of the new task.
        bursts = random.Random(0)
        while not is_over.wait(0.2):
            for _ in range(bursts.randint(1, 3)):
                shop.app.send_task("order", (len(sent),))
                sent.append(len(sent))

    sender, old = threading.Thread(target=send), shop.start(0)
    sender.start()
    try:
        for release in range(1, deploys + 1):
            shop.project.environ["RELEASE"] = str(release)
            assert_no_problem(shop.project)
            new = shop.start(release)
            old.wait_for_log(f"postponing the unknown task receipt{release}", within=120)
            assert_no_problem(shop.project)
            assert old.stop() == 0, old.log
            assert_no_problem(shop.project)
            old = new
    finally:
        is_over.set()
        sender.join()
    eventually(lambda: len(shop.notes("receipts")) == len(sent), within=120)
    assert old.stop() == 0, old.log
    assert shop.notes("orders") == shop.notes("receipts") == Counter(sent)
    assert shop.read("dead", "list") == []


@pytest.mark.full(except_for=["redis-processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq"])
def test_deploy_that_adds_a_task_runs_every_call_once(project, request, broker, executor):
    with closing(Shop(project, broker_url(broker, request), executor)) as shop:
        deploy_under_load(shop, 1)


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("broker", ["redis", "postgres", "rabbitmq"])
def test_ten_deploys_run_every_call_once(project, request, broker):
    with closing(Shop(project, broker_url(broker, request))) as shop:
        deploy_under_load(shop, 10)


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_task_that_no_worker_knows_becomes_a_dead_letter(project, request, broker):
    with closing(Shop(project, broker_url(broker, request))) as shop:
        shop.start(0), shop.start(0)
        result = shop.app.send_task("receipt1", (1,))
        eventually(result.failed)


@pytest.mark.full
def test_rendered_deployment_waits_for_a_worker_and_keeps_the_call_encrypted(project, request, monkeypatch):
    security = '[security]\nkeys = "${KEYS}"\n[tasks."receipt1"]\nencrypt = true'
    with closing(Shop(project, broker_url("redis", request))) as shop:
        key = shop.project.celeriac("keys", "new").stdout.split()[-1]
        shop.project.environ["KEYS"] = key
        monkeypatch.setenv("KEYS", key)
        plan = shop.project.folder / "celeriac.toml"
        old_plan = plan.read_text()
        shop.project.environ["CELERIAC_RENDERED"] = "1"
        plan.write_text(old_plan + security.replace("receipt1", "receipt0"))
        old = shop.start(0)
        plan.write_text(old_plan + security)
        with closing(create_app(plan)) as app:
            result = app.send_task("receipt1", (7,))
            old.wait_for_log("postponing the unknown task receipt1")
            eventually(lambda: "waiting for a deploy" in shop.project.celeriac("why", result.id).stdout)
            eventually(lambda: "waiting for a deploy" in shop.project.celeriac("doctor").stdout)
            shop.start(1)
            old.stop()
            eventually(result.successful)
        assert shop.notes("receipts") == {7: 1}
