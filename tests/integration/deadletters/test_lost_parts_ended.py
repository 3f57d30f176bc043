"""Chords whose parts were lost, with a real worker and a real recorder."""

import json

import pytest
from celery import chord

from celeriac import create_app
from celeriac.control.listing.workflows import Node, Workflow, add_queued_and_lost_tasks
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${SHOP_BROKER}"
results = "${SHOP_RESULTS}"

[records]

[letters]
lost_after = "1s"

[queues.default]
[queues.slow]

[pools.web]
queues = ["default", "slow"]
executor = "processes"
concurrency = 2
"""
TASKS = """\
import os
import signal
import time
from celery import shared_task

@shared_task(name="shop.part")
def part(value):
    return value

@shared_task(name="shop.die", acks_late=False)
def die():
    open("started", "w").close()
    while not os.path.exists("die"):
        time.sleep(0.02)
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)

@shared_task(name="shop.total")
def total(parts):
    return sum(parts)
"""


@pytest.fixture(params=["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.full)])
def shop(request, project, monkeypatch):
    environ = {
        "SHOP_BROKER": "sqlite:///.celeriac/broker.db",
        "SHOP_RESULTS": "sqlite:///.celeriac/results.db",
    }
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        environ = {"SHOP_BROKER": server.url, "SHOP_RESULTS": server.url}
    elif request.param == "postgres":
        environ = dict.fromkeys(environ, request.getfixturevalue("postgres_url"))
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    return project(plan=PLAN, tasks=TASKS, environ=environ)


@pytest.fixture
def app(shop):
    app = create_app(shop.folder / "celeriac.toml")
    app.set_current()
    yield app
    # A pooled connection that has read replies from workers would keep renewing its lease.
    app.pool.resize(app.pool.limit, reset=True)
    app.close()


def why(shop, task_id):
    return json.loads(shop.celeriac("why", task_id, "--json").stdout)


@pytest.mark.full
def test_chord_fails_when_a_part_was_purged(shop, app):
    part, total = app.signature("shop.part", args=[1]), app.signature("shop.total")
    whole = chord([part, part.clone().set(queue="slow")], app=app)(total)
    lost = whole.parent[1].id
    with app.connection_for_write() as connection:
        assert connection.default_channel.queue_purge("slow") == 1
    worker = shop.start_celeriac("worker", "web")
    eventually(lambda: whole.parent[0].state == "SUCCESS", within=60)

    for each, said in (
        (whole.id, "It waits for a chord"),
        (lost, "This task was lost"),
        (whole.parent.id, "It is a"),
    ):
        answer = eventually(lambda each=each: (it := why(shop, each))["verdict"] == "lost-sight" and it)
        assert said in answer["sentence"]
        assert f"1 of 2 parts of the chord were lost: {lost}" in answer["sentence"]
    found = eventually(
        lambda: json.loads(shop.celeriac("doctor", "chord-parts-lost", "--json").stdout)["findings"],
        within=60,
    )
    assert found[0]["code"] == "DOC-505"

    node = Node(
        number=0, task="shop.part", task_id=whole.parent[0].id, group_id=whole.parent.id, count=1,
        states={"succeeded": 1}, after=(), depth=0, is_over=True, has_failed=False,
    )  # fmt: skip
    drawn = Workflow(root_id="root", nodes=(node,), count=1, is_cut=False, began_at=0.0, seen_at=0.0)
    assert lost in eventually(lambda: add_queued_and_lost_tasks(app.celeriac.plan, app, drawn).lost)[0]

    recorder = shop.start_celeriac("recorder")
    eventually(lambda: whole.state == "FAILURE", within=60)
    # Once the recorder has stored the letter.
    eventually(lambda: "results that it needs are missing" in why(shop, whole.id)["sentence"], within=60)
    letter = json.loads(shop.celeriac("dead", "list", "--json").stdout)[0]["id"]
    assert "LETTER-021" in shop.celeriac("dead", "replay", letter).stderr
    assert shop.celeriac("dead", "edit", letter, "--set", "args.0.1=41").returncode == 0
    assert shop.celeriac("dead", "replay", letter).returncode == 0
    assert eventually(lambda: app.AsyncResult(whole.id).result == 42, within=60)
    recorder.stop()
    worker.stop()


@pytest.mark.full
def test_a_part_that_was_acked_early_and_died_with_its_worker_ends_its_chord(shop, app):
    part, die = app.signature("shop.part", args=[1]), app.signature("shop.die")
    whole = chord([part, die], app=app)(app.signature("shop.total"))
    worker = shop.start_celeriac("worker", "web")
    eventually(lambda: (shop.folder / "started").exists() and whole.parent[0].state == "SUCCESS")

    def unacked():
        queues = json.loads(shop.celeriac("queues", "--json").stdout)["queues"]
        return [queue["unacked"] for queue in queues if queue["name"] == "default"]

    eventually(lambda: unacked() == [0])
    shop.write("die", "")
    worker.process.wait(60)
    shop.start_celeriac("recorder")
    eventually(lambda: whole.state == "FAILURE", within=60)
    assert whole.parent[1].id in str(whole.result)
