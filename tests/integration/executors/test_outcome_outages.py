"""A task that ends while its stores are unavailable is delivered again, on every executor."""

from contextlib import suppress

import pytest
from celery import chord

from celeriac import create_app, read_plan
from celeriac.errors import ResultsUnavailable
from faults.redis_faults import FaultyRedis
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"

[queues.default]

[pools.main]
queues = ["default"]
executor = "{executor}"
concurrency = 1

[sending]
deadline = "1s"

[letters]
after = {after}

[celery]
result_backend_max_retries = 1
"""

TASKS = """\
import time
from pathlib import Path
from celery import shared_task, signals

@shared_task(name="shop.part")
def part(fails):
    is_first = not Path("started").exists()
    Path("started").touch()
    while not Path("return").exists():
        time.sleep(0.05)
    if fails and is_first:
        raise ValueError("the first run fails")
    return 1

@shared_task(name="shop.body")
def body(parts):
    Path("body").write_text(repr(parts))

@signals.before_task_publish.connect
def wait_for_the_outage(sender, **_):
    if sender == "shop.body":
        Path("sending").touch()
        while not Path("send").exists():
            time.sleep(0.05)

@signals.task_internal_error.connect
def note_internal_error(**_):
    Path("internal-error").touch()
"""

EXECUTORS = [
    "threads",
    *(
        pytest.param(name, marks=pytest.mark.full)
        for name in ("processes", "prefork", "solo", "gevent", "asyncio")
    ),
]


@pytest.fixture
def server(tmp_path_factory):
    server = FaultyRedis(tmp_path_factory.mktemp("redis"))
    yield server
    server.kill()


def start(project, server, executor, *, is_broker, is_backend, after=1000):
    urls = {
        "broker": server.url if is_broker else "sqlite:///broker.db",
        "results": server.url if is_backend else "sqlite:///results.db",
    }
    shop = project(plan=PLAN.format(executor=executor, after=after, **urls), tasks=TASKS)
    worker = shop.start_celeriac("worker", "main")
    worker.wait_for_log("ready.")
    return shop, worker, create_app(read_plan(shop.folder / "celeriac.toml"))


def restart_after_the_task_gives_up(server, shop, worker):
    eventually((shop.folder / "internal-error").exists)
    eventually(lambda: any(text in worker.log for text in ("without an outcome", "dead letter")))
    server.start()


@pytest.mark.parametrize("executor", EXECUTORS)
def test_task_whose_failure_cannot_be_stored_runs_again(project, server, executor):
    shop, worker, app = start(project, server, executor, is_broker=False, is_backend=True)
    task_id = app.send_task("shop.part", (True,)).id
    eventually((shop.folder / "started").exists)
    server.kill()
    shop.write("return", "")
    restart_after_the_task_gives_up(server, shop, worker)
    eventually(lambda: app.AsyncResult(task_id).state == "SUCCESS")


@pytest.mark.full
@pytest.mark.parametrize("is_backend", [True, pytest.param(False, marks=pytest.mark.full)])
@pytest.mark.parametrize("executor", EXECUTORS)
def test_chord_fires_after_an_outage_while_its_body_was_being_sent(project, server, executor, is_backend):
    shop, worker, app = start(project, server, executor, is_broker=True, is_backend=is_backend)
    shop.write("return", "")
    chord([app.signature("shop.part", (False,))] * 2, app.signature("shop.body"), app=app).apply_async()
    eventually((shop.folder / "sending").exists)
    server.kill()
    shop.write("send", "")
    worker.wait_for_log("keeps its message")
    server.start()
    eventually((shop.folder / "body").exists)
    eventually(lambda: (shop.folder / "body").read_text() == "[1, 1]")


def restart_after_the_revocation_fails(server, worker):
    eventually(lambda: any(text in worker.log for text in ("without an outcome", "dead letter")))
    server.start()


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "threads"])
def test_expiry_that_cannot_be_stored_is_stored_after_the_outage(project, server, executor):
    shop, worker, app = start(project, server, executor, is_broker=False, is_backend=True)
    server.kill()
    task_id = app.send_task("shop.part", (False,), expires=-1).id
    restart_after_the_revocation_fails(server, worker)
    eventually(lambda: app.AsyncResult(task_id).state == "REVOKED")
    assert "dead letter" not in worker.log
    assert not (shop.folder / "started").exists()


# Celery's gevent pool acknowledges a killed task at once, so nothing is left to deliver again.
@pytest.mark.full
@pytest.mark.parametrize("executor", ["processes", "prefork", "asyncio"])
def test_termination_that_cannot_be_stored_is_stored_after_the_outage(project, server, executor):
    shop, worker, app = start(project, server, executor, is_broker=False, is_backend=True)
    task_id = app.send_task("shop.part", (False,)).id
    eventually((shop.folder / "started").exists)
    server.kill()
    # If the worker has already requeued the task, the caller finds it there, and cannot store its result either.
    with suppress(ResultsUnavailable):
        app.control.revoke(task_id, terminate=True)
    restart_after_the_revocation_fails(server, worker)
    eventually(lambda: app.AsyncResult(task_id).state == "REVOKED")
    assert "dead letter" not in worker.log


@pytest.mark.full(except_for=["threads"])
@pytest.mark.parametrize("executor", ["processes", "threads"])
def test_expiry_that_can_never_be_stored_ends_as_a_dead_letter(project, server, executor):
    shop, worker, app = start(project, server, executor, is_broker=False, is_backend=True, after=3)
    server.kill()
    app.send_task("shop.part", (False,), expires=-1)
    worker.wait_for_log("is now dead letter")
    assert worker.log.count("Discarding revoked task") == 3
    assert not (shop.folder / "started").exists()
