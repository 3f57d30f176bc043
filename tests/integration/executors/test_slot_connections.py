"""The number of connections that a slot keeps open, with every feature in use, is the documented one."""

import json
import sys

import psutil
import pytest

from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${BROKER}"
[queues.default]
[pools.web]
queues = ["default"]
concurrency = 2
[tasks."shop.limited"]
concurrency = 1
[tasks."shop.unique"]
unique = {}
[records]
[metrics]
"""

TASKS = """\
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y=0):
    return x + y

@shared_task(name="shop.total")
def total(numbers):
    return sum(numbers)

@shared_task(name="shop.limited")
def limited(): ...

@shared_task(name="shop.unique")
def unique(number): ...

@shared_task(name="shop.fail")
def fail():
    raise ValueError("no")

@shared_task(name="shop.everything", bind=True)
def everything(self):
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    add.delay(1), limited.delay(), unique.delay(0)
    self.send_event("task-progress")
    self.update_state(state="PROGRESS")
"""

WORKLOAD = """\
import celeriac
from celery import chain, chord

app = celeriac.create_app("celeriac.toml")
from shop_tasks import *

for number in range(8):
    results = [
        chain(add.s(1), add.s(2), add.s(3))(),
        chord([add.s(part) for part in range(5)])(total.s()),
        *(limited.delay(), unique.delay(number), fail.delay(), everything.delay()),
    ]
    for result in results:
        result.get(timeout=120, propagate=False)
"""


def sockets_of(process: psutil.Process) -> set[str]:
    return {str(connection.laddr) for connection in process.net_connections("tcp") if connection.raddr}


@pytest.fixture(params=["redis", "postgres"])
def broker(request) -> str:
    if request.param == "postgres":
        return request.getfixturevalue("postgres_url")
    server = request.getfixturevalue("redis_server")
    server.flush()
    return server.database(9)


@pytest.mark.full(except_for=["postgres"])
def test_slot_keeps_at_most_one_connection(broker, project):
    shop = project(plan=PLAN, tasks=TASKS, environ={"BROKER": broker})
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("using the processes executor")
    ended = shop.run(sys.executable, "-c", WORKLOAD, within=200)
    assert ended.returncode == 0, ended.stderr

    def are_counts_documented() -> bool:
        parent, *slots = worker.family()
        # A slot also inherits sockets, which are not further connections.
        inherited = sockets_of(parent)
        counts = [len(sockets_of(slot) - inherited) for slot in slots]
        assert len(counts) == 2
        assert all(count <= 1 for count in counts), counts
        return True

    eventually(are_counts_documented)


PREFORK_PLAN = PLAN.partition("concurrency = 2")[0] + 'concurrency = 1\nexecutor = "prefork"\n'
THREAD_TASKS = """\
import threading

import psutil
from celery import shared_task

from celeriac.connections import idle

idle.IDLE_S = 0.5

@shared_task(name="shop.look", bind=True)
def look(self):
    self.update_state(state="PROGRESS")
    sockets = [str(each.laddr) for each in psutil.Process().net_connections("tcp") if each.raddr]
    return [thread.name for thread in threading.enumerate()], sockets
"""


@pytest.mark.full
def test_prefork_child_closes_its_idle_connection_without_a_thread(broker, project):
    shop = project(plan=PREFORK_PLAN, tasks=THREAD_TASKS, environ={"BROKER": broker})
    worker = shop.start_celeriac("worker", "web")
    for _ in range(2):
        threads, sockets = json.loads(shop.celeriac("send", "shop.look", "--wait", "60").stdout)
        assert threads == ["MainThread"]
        eventually(lambda during=frozenset(sockets): during - sockets_of(worker.family()[-1]))
