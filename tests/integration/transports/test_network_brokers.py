"""Running tasks and replaying dead letters on a real Redis and a real RabbitMQ."""

import json
import signal

import pytest

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{results}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "prefork"
concurrency = 1

[tasks."shop.fragile"]
retry = {{ limit = 1, backoff = "50ms" }}
"""

TASKS = """\
from pathlib import Path
from celery import shared_task

@shared_task(name="shop.add")
def add(x, y):
    return x + y

@shared_task(name="shop.fragile")
def fragile(switch):
    if not Path(switch).exists():
        raise ValueError("not yet")
    return "done"
"""


@pytest.fixture(params=["redis", "rabbitmq", pytest.param("postgres", marks=pytest.mark.full)])
def shop(request, project):
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        broker, results = server.database(0), server.database(1)
    elif request.param == "postgres":
        broker = results = request.getfixturevalue("postgres_url")
    else:
        broker, results = (
            request.getfixturevalue("rabbitmq_server").new_vhost(),
            "sqlite:///.celeriac/results.db",
        )
    return project(plan=PLAN.format(broker=broker, results=results), tasks=TASKS)


@pytest.mark.full
def test_a_plan_runs_a_task_and_gives_its_result(shop):
    shop.start_celeriac("worker", "web")
    added = shop.celeriac("send", "shop.add", "2", "3", "--wait", "50")
    assert (added.returncode, added.stdout) == (0, "5\n"), added.stderr


@pytest.mark.full(except_for=["redis"])
def test_failed_task_becomes_a_dead_letter_that_can_be_replayed_once(shop, eventually):
    switch = shop.folder / "switch"
    shop.start_celeriac("worker", "web")
    task_id = shop.celeriac("send", "shop.fragile", str(switch)).stdout.strip()

    def letters() -> list[dict[str, object]]:
        listed = shop.celeriac("dead", "list", "--json")
        assert listed.returncode == 0, listed.stderr
        return json.loads(listed.stdout)

    (letter,) = eventually(letters, within=60, every=0.2)
    assert (letter["task"], letter["task_id"], letter["attempts"]) == ("shop.fragile", task_id, 2)

    switch.touch()
    replayed = shop.celeriac("dead", "replay", str(letter["id"]), "--yes")
    assert replayed.returncode == 0, replayed.stderr
    eventually(lambda: "succeeded" in shop.celeriac("why", task_id).stdout, within=60, every=0.2)

    again = shop.celeriac("dead", "replay", str(letter["id"]), "--yes")
    assert again.returncode == 1
    assert "LETTER-" in again.stderr


@pytest.mark.full
def test_up_runs_a_plan_and_drains_it(shop, eventually):
    up = shop.start_celeriac("up")
    added = shop.celeriac("send", "shop.add", "1", "1", "--wait", "50")
    assert added.stdout == "2\n", added.stderr + up.log
    up.signal(signal.SIGINT)
    assert up.wait(within=60) == 0, up.log
