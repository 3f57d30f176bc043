"""A worker keeps the permit of a busy task, and stops a task whose permit it cannot renew."""

import sys
import time

import pytest
from redis import Redis

from faults.redis_faults import FaultyRedis
from support.waiting import eventually

#: With the store's grace period, a permit is valid for one and a half times as long.
LEASE_S = 6

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
coordination = "{store}"
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 2
[tasks."shop.limited*"]
concurrency = 1
{policy}
"""

TASKS = f"""\
import asyncio, ctypes, os, time
from datetime import timedelta

from celery import shared_task
from celeriac.flow.permits import leases

leases.LEASE = timedelta(seconds={LEASE_S})

def note(text):
    with open("notes", "a") as file:
        file.write(text + "\\n")

def wait(how):
    while not os.path.exists("go"):
        try:
            if how == "gil":
                ctypes.PyDLL(None).system(b"until [ -e go ]; do sleep 0.05; done")
            time.sleep(0.05)
        except BaseException:
            if how != "stubborn":
                raise

def limited(self, name, how):
    note(f"{{name}} started in {{os.getpid()}} retries={{self.request.retries}} "
         f"crashes={{self.request.delivery_info['deliveries']}}")
    try:
        wait(how)
    finally:
        note(f"{{name}} ended")

shared_task(name="shop.limited", bind=True)(limited)
shared_task(name="shop.limited_early", bind=True, acks_late=False)(limited)

@shared_task(name="shop.limited_async", bind=True)
async def limited_async(self, name, how):
    note(f"{{name}} started in {{os.getpid()}} retries={{self.request.retries}} "
         f"crashes={{self.request.delivery_info['deliveries']}}")
    try:
        while not os.path.exists("go"):
            await asyncio.sleep(0.05)
    finally:
        note(f"{{name}} ended")

@shared_task(name="shop.next")
def next_step(_):
    note("next step")
"""


class Shop:
    def __init__(self, project, store, executor, policy=""):
        self.store = store
        self.project = project(
            plan=PLAN.format(store=store.url, executor=executor, policy=policy), tasks=TASKS
        )
        self.worker = self.project.start_celeriac("worker", "web")
        self.worker.wait_for_log("ready.")

    def run(self, code):
        ended = self.project.run(
            sys.executable,
            "-c",
            f"import celeriac; app = celeriac.create_app('celeriac.toml'); {code}",
            within=120,
        )
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.strip()

    def start(self, task, how="sleep"):
        first = f"app.signature({task!r}, ('first', {how!r}), task_id='first')"
        self.run(f"({first} | app.signature('shop.next')).delay()")
        eventually(lambda: self.notes("first started"))

    def notes(self, start=""):
        path = self.project.folder / "notes"
        return (
            [line for line in path.read_text().splitlines() if line.startswith(start)]
            if path.exists()
            else []
        )

    def let_tasks_end(self):
        self.project.write("go", "")


@pytest.fixture
def store(tmp_path):
    (tmp_path / "store").mkdir()
    server = FaultyRedis(tmp_path / "store")
    yield server
    server.kill()


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_task_that_holds_the_gil_keeps_its_permit(project, store, executor):
    shop = Shop(project, store, executor)
    shop.start("shop.limited", "gil")
    shop.run("app.send_task('shop.limited', ('second', 'sleep'))")
    time.sleep(LEASE_S * 2.5)
    assert not shop.notes("second")
    shop.let_tasks_end()
    eventually(lambda: shop.notes("second ended"))
    assert len(shop.notes("first started")) == 1


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "gevent", "eventlet", "asyncio"])
def test_task_is_stopped_and_requeued_uncounted_when_its_permit_cannot_be_renewed(project, store, executor):
    shop = Shop(project, store, executor)
    shop.start("shop.limited_async" if executor == "asyncio" else "shop.limited")
    with store.frozen():
        eventually(lambda: shop.notes("first ended"))
        assert not shop.notes("next step")
    shop.let_tasks_end()
    eventually(lambda: shop.notes("next step"), within=120)
    assert [line.split(" ", 4)[-1] for line in shop.notes("first started")] == ["retries=0 crashes=0"] * 2
    assert shop.notes("next step") == ["next step"]
    assert "dead letter" not in shop.worker.log


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_task_that_ignores_the_stop_is_killed(project, store, executor):
    shop = Shop(project, store, executor)
    shop.start("shop.limited", "stubborn")
    pid = int(shop.notes("first started")[0].split()[3])
    with store.frozen():
        eventually(lambda: pid not in [process.pid for process in shop.worker.family()])
    shop.let_tasks_end()
    eventually(lambda: shop.notes("next step"), within=120)
    assert shop.notes("first started")[1].endswith("retries=0 crashes=0")


@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_stopped_task_that_was_acknowledged_early_becomes_a_dead_letter(project, store, executor):
    shop = Shop(project, store, executor)
    shop.start("shop.limited_early")
    with store.frozen():
        eventually(lambda: shop.notes("first ended"))
    shop.worker.wait_for_log("is now dead letter")
    assert shop.run("print(app.AsyncResult('first').state)") == "FAILURE"


@pytest.mark.full
def test_task_keeps_running_when_the_store_loses_its_permit(project, store):
    shop = Shop(project, store, "processes")
    shop.start("shop.limited")
    with Redis.from_url(store.url) as client:
        client.flushall()
    shop.worker.wait_for_log("has lost its permit")
    time.sleep(LEASE_S * 1.5)
    assert not shop.notes("first ended")
    shop.let_tasks_end()
    eventually(lambda: shop.notes("next step"))
    assert len(shop.notes("first started")) == 1


@pytest.mark.full
def test_policy_lets_a_task_continue_without_its_permit(project, store):
    shop = Shop(project, store, "processes", 'on_lease_loss = "continue"')
    shop.start("shop.limited")
    with store.frozen():
        time.sleep(LEASE_S * 2)
        assert not shop.notes("first ended")
    shop.let_tasks_end()
    eventually(lambda: shop.notes("next step"))
    assert len(shop.notes("first started")) == 1
