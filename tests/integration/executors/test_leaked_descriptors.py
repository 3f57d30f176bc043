"""A task that uses up the file descriptors of its process does not stop the worker."""

import sys

import pytest

PLAN = """\
[celeriac]
imports = ["shop_tasks"]
broker = "{broker}"
[queues.default]
[pools.web]
queues = ["default"]
concurrency = 1
executor = "{executor}"
"""

TASKS = """\
import os, resource
from celery import shared_task

resource.setrlimit(resource.RLIMIT_NOFILE, (512, 512))

@shared_task(name="shop.leak")
def leak(count, fails=False):
    try:
        for _ in range(count):
            os.open(os.devnull, os.O_RDONLY)
    except OSError:
        if fails:
            raise
    return os.getpid()
"""

WORKLOAD = """\
import celeriac

app = celeriac.create_app("celeriac.toml")
from shop_tasks import leak

def run(*args):
    return leak.delay(*args).get(timeout=90, propagate=False)

assert isinstance(run(1000, True), OSError)
assert run(1000) != run(0) == run(0)
"""


@pytest.mark.full(except_for=["processes-redis"])
@pytest.mark.parametrize("server", ["redis", "sqlite"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_process_without_descriptors_stores_its_outcome_and_is_replaced(
    project, redis_server, executor, server
):
    redis_server.flush()
    broker = redis_server.url if server == "redis" else "sqlite:///.celeriac/broker.db"
    shop = project(plan=PLAN.format(broker=broker, executor=executor), tasks=TASKS)
    worker = shop.start_celeriac("worker", "web")
    ended = shop.run(sys.executable, "-c", WORKLOAD, within=200)
    assert ended.returncode == 0, ended.stderr + worker.log
    assert worker.log.count("limit of 512 open files after task shop.leak") == 2
    assert "cannot write the dead letter" not in worker.log
