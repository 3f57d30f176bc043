"""Real workers enforce a shared rate limit on each broker."""

import os
import re
import signal
import time

import pytest

from servers.redis_server import running_redis
from support.project import Project

pytestmark = pytest.mark.typical

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"
coordination = "{coordination}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 2
replicas = 2

[tasks."shop.search"]
rate = "10/s"

[tasks."shop.slow"]
rate = "4/s"

[tasks."shop.fall"]
rate = "20/m"

[tasks."shop.hourly*"]
rate = "1/h"
retry = {{ limit = 1, backoff = "0ms", on = ["ConnectionError"] }}
"""

TASKS = """\
import os, signal, time
from celery import Task, shared_task
from celery.exceptions import Ignore

def note(name, who):
    line = f"{time.time()} {os.getppid()} {os.getpid()} {who}\\n".encode()
    with open(name, "ab", buffering=0) as runs:
        runs.write(line)

@shared_task(name="shop.search", bind=True)
def search(self):
    note("search.runs", self.request.id)

@shared_task(name="shop.slow", bind=True)
def slow(self):
    note("slow.runs", self.request.id)

@shared_task(name="shop.hourly", bind=True)
def hourly(self):
    note("hourly.runs", self.request.id)
    return self.request.retries

@shared_task(name="shop.hourly_too", bind=True)
def hourly_too(self):
    note("hourly_too.runs", self.request.id)
    raise ConnectionError("the service is away")

class Falls(Task):
    # dies once, when it has sent its task back to wait, and before the ack
    def __call__(self):
        try:
            return self.run()
        except Ignore:
            if not os.path.exists("fallen"):
                open("fallen", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
            raise

@shared_task(name="shop.fall", base=Falls)
def fall():
    return "done"

@shared_task(name="shop.free")
def free():
    return "free"
"""


@pytest.fixture(params=["sqlite", "redis", "rabbitmq", pytest.param("postgres", marks=pytest.mark.full)])
def broker(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def shop(broker: str, request: pytest.FixtureRequest, project) -> Project:
    where = {
        "broker": "sqlite:///.celeriac/broker.db",
        "results": "sqlite:///.celeriac/results.db",
        "coordination": "sqlite:///.celeriac/coordination.db",
        "executor": "prefork",
    }
    if broker == "redis":
        redis = request.getfixturevalue("redis_server")
        redis.flush()
        where |= {"broker": redis.database(4), "coordination": redis.database(5), "executor": "processes"}
    if broker == "postgres":
        where |= dict.fromkeys(("broker", "results", "coordination"), request.getfixturevalue("postgres_url"))
    if broker == "rabbitmq":
        where |= {"broker": request.getfixturevalue("rabbitmq_server").new_vhost()}
    return project(plan=PLAN.format(**where), tasks=TASKS)


def app_of(shop: Project):
    from celery import Celery

    import celeriac

    return celeriac.adopt(Celery("shop", set_as_current=False), shop.folder / "celeriac.toml")


def runs(shop: Project, name: str) -> list[tuple[float, str, str, str]]:
    """Return the start time, worker, process and task id of each run, earliest first."""
    path = shop.folder / f"{name}.runs"
    lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
    return sorted((float(at), worker, process, task_id) for at, worker, process, task_id in lines)


def assert_rate_was_kept(shop: Project, name: str, per_second: int, sent_at: float) -> None:
    """Check that no run started before the rate allowed it.

    A stalled process can start a task long after it was admitted, so the gaps between runs prove nothing.
    """
    offsets = [started_at - sent_at for started_at, *_ in runs(shop, name)]
    assert all(offset > number // per_second - 0.1 for number, offset in enumerate(offsets)), offsets


@pytest.mark.full(except_for=["redis"])
def test_two_workers_together_keep_the_rate_and_run_every_task_once(shop, eventually):
    up = shop.start_celeriac("up", "--only", "web")
    up.wait_for_log("ready: 2 running", within=60)
    app = app_of(shop)
    sent_at = time.time()
    sent = [app.send_task("shop.search").id for _ in range(50)]
    eventually(lambda: len(runs(shop, "search")) >= 50, within=60)
    for result in map(app.AsyncResult, sent):
        result.get(timeout=60)
    found = runs(shop, "search")
    assert sorted(task_id for *_, task_id in found) == sorted(sent), "each ran once"
    assert len({worker for _, worker, *_ in found}) == 2, "both workers took part"
    assert_rate_was_kept(shop, "search", 10, sent_at)
    # A task reserves a start time, and again if it misses that time. Polling would requeue it far more often.
    holds = up.log.count("waits at the broker")
    assert 0 < holds <= 3 * len(sent), f"{holds} times a task was sent back"


@pytest.mark.full
def test_no_waiting_task_is_lost_with_a_worker_that_is_killed(shop, eventually):
    workers = [shop.start_celeriac("worker", "web") for _ in range(2)]
    for worker in workers:
        worker.wait_for_log("ready")
    app = app_of(shop)
    sent_at = time.time()
    sent = [app.send_task("shop.slow").id for _ in range(20)]
    eventually(lambda: len(runs(shop, "slow")) >= 5, within=60)
    workers[0].signal_group(signal.SIGKILL)
    eventually(lambda: {task_id for *_, task_id in runs(shop, "slow")} == set(sent), within=60)
    for result in map(app.AsyncResult, sent):
        result.get(timeout=60)
    assert_rate_was_kept(shop, "slow", 4, sent_at)


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_result_is_stored_after_a_process_dies_while_requeueing_the_task(shop):
    app = app_of(shop)
    sent = [app.send_task("shop.fall") for _ in range(3)]
    shop.start_celeriac("worker", "web").wait_for_log("ready")
    assert [each.get(timeout=60) for each in sent] == ["done"] * 3
    assert (shop.folder / "fallen").exists()


@pytest.mark.full
def test_rate_limited_task_frees_its_slot_is_explained_and_can_expire(shop, broker):
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")
    app = app_of(shop)
    assert app.send_task("shop.hourly").get(timeout=60) == 0
    hasty = app.send_task("shop.hourly", expires=6)
    worker.wait_for_log(f"shop.hourly[{hasty.id}] waits at the broker")
    waiting = app.send_task("shop.hourly")
    worker.wait_for_log(f"shop.hourly[{waiting.id}] waits at the broker")
    for _ in range(4):
        assert app.send_task("shop.free").get(timeout=60) == "free"
    hasty.get(timeout=60, propagate=False)
    assert hasty.state == "REVOKED"
    assert not waiting.ready()
    assert len(runs(shop, "hourly")) == 1
    if broker == "rabbitmq":
        return  # RabbitMQ cannot list the tasks in a queue.
    answer = shop.celeriac("why", waiting.id)
    assert "for the rate limit of 1/h" in answer.stdout, answer.stdout
    until = re.search(r"until (\S+ \S+)", answer.stdout)
    assert until is not None
    due = time.mktime(time.strptime(until[1], "%Y-%m-%d %H:%M:%S"))
    # The expired task reserved no start time, so the next run is an hour after the first.
    assert abs(due - (runs(shop, "hourly")[0][0] + 3600)) < 30


@pytest.mark.full
def test_retry_counts_against_the_rate_limit(shop, eventually):
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")
    sent = app_of(shop).send_task("shop.hourly_too")
    worker.wait_for_log(f"shop.hourly_too[{sent.id}] waits at the broker")
    assert len(runs(shop, "hourly_too")) == 1


@pytest.mark.full
def test_rate_limited_tasks_wait_while_the_store_is_unavailable(project, redis_server, tmp_path):
    redis_server.flush()
    with running_redis(tmp_path) as store:
        impatient = f"{store.url}?socket_timeout=1"
        where = {"broker": redis_server.database(4), "coordination": impatient, "executor": "threads"}
        shop = project(plan=PLAN.format(results=redis_server.database(4), **where), tasks=TASKS)
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready")
        os.kill(store.pid, signal.SIGSTOP)
        try:
            waiting = app_of(shop).send_task("shop.search")
            worker.wait_for_log("the rate of shop.search cannot be checked, so its runs wait")
            worker.wait_for_log(f"shop.search[{waiting.id}] waits at the broker")
            assert runs(shop, "search") == []
        finally:
            os.kill(store.pid, signal.SIGCONT)
        waiting.get(timeout=60)
        assert len(runs(shop, "search")) == 1
