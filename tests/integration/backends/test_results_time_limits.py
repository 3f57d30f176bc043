"""A task's time limits end when its function returns, however long its result then waits for the store."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from celeriac import create_app, read_plan
from faults.redis_faults import FaultyRedis
from support.project import Project

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
results = "{results}"

[queues.default]

[pools.main]
queues = ["default"]
executor = "{executor}"
concurrency = 2

[tasks."shop.soft"]
soft_time_limit = "5s"
[tasks."shop.hard"]
time_limit = "5s"
"""

TASKS = """\
import time
from pathlib import Path
from celery import shared_task

def work(name):
    with Path(f"{name}.started").open("a") as started:
        started.write("once ")
    while not Path("return").exists():
        time.sleep(0.05)
    return name

@shared_task(name="shop.soft")
def soft():
    return work("soft")

@shared_task(name="shop.hard")
def hard():
    return work("hard")
"""


@pytest.fixture
def results(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyRedis]:
    server = FaultyRedis(tmp_path_factory.mktemp("results"))
    yield server
    server.kill()


@pytest.mark.full
@pytest.mark.parametrize("executor", ["prefork", "processes"])
def test_a_task_that_returned_in_time_succeeds_though_its_result_waits_past_its_limits(
    project: Callable[..., Project], results: FaultyRedis, eventually: Callable[..., Any], executor: str
) -> None:
    shop = project(plan=PLAN.format(results=results.url, executor=executor), tasks=TASKS)
    worker = shop.start_celeriac("worker", "main")
    worker.wait_for_log("ready.")
    app = create_app(read_plan(shop.folder / "celeriac.toml"))
    sent = [app.signature(name).delay() for name in ("shop.soft", "shop.hard")]
    marks: list[Path] = [shop.folder / "soft.started", shop.folder / "hard.started"]
    eventually(lambda: all(mark.exists() for mark in marks), within=60)
    with Redis.from_url(results.url) as client:
        client.config_set("min-replicas-to-write", 1)
        (shop.folder / "return").touch()
        time.sleep(8)  # Well past the limits.
        client.config_set("min-replicas-to-write", 0)
    assert [each.get(timeout=60) for each in sent] == ["soft", "hard"]
    assert [mark.read_text() for mark in marks] == ["once ", "once "]
    assert "time limit" not in worker.log.lower()
