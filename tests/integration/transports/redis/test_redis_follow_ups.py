"""A Redis that is out of memory refuses new work, but takes what running tasks send, so that it can drain."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from celery import chord
from redis import Redis

from celeriac import create_app
from celeriac.publish.errors import NotSent
from faults.redis_faults import FaultyRedis
from servers.redis_server import free_port
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{url}"
results = "{url}"

[queues.default]
[queues.later]

[pools.web]
queues = ["default", "later"]
concurrency = 2

[tasks."shop.limited"]
concurrency = 1
[tasks."shop.unique"]
unique = {{}}

[sending]
deadline = "2s"
"""
TASKS = """\
from concurrent.futures import ThreadPoolExecutor
from celery import chord, group, shared_task

def record(name):
    with open("ran", "ab", buffering=0) as file:
        file.write(f"{name}\\n".encode())

note, limited, unique = (shared_task(name=f"shop.{name}")(record) for name in ("note", "limited", "unique"))

@shared_task(name="shop.fail")
def fail():
    raise ValueError

@shared_task(name="shop.send")
def send():
    for number in range(3):
        note.delay(f"plain-{number}")
        limited.delay(f"limited-{number}")
    unique.delay("unique")
    note.apply_async(["delayed"], countdown=0.1, queue="later")
    group(note.s("member-0"), note.s("member-1").set(queue="later")).delay()
    chord([note.si("inner-part")], note.si("inner-body")).delay()
    with ThreadPoolExecutor(1) as threads:
        threads.submit(note.delay, "thread").result()

@shared_task(name="shop.replace", bind=True)
def replace(self):
    return self.replace(note.si("replacement"))
"""
MIB = 2**20


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FaultyRedis]:
    (tmp_path / "redis").mkdir()
    started = FaultyRedis(tmp_path / "redis")
    yield started
    started.kill()


@pytest.fixture
def client(server: FaultyRedis) -> Iterator[Any]:
    with Redis.from_url(server.url) as connected:
        yield connected


@pytest.fixture
def shop(server: FaultyRedis, tmp_path: Path) -> Iterator[Project]:
    with closing(
        Project(tmp_path / "shop", plan=PLAN.format(url=server.url), tasks=TASKS, environ={})
    ) as made:
        yield made


@pytest.fixture
def app(shop: Project) -> Iterator[Any]:
    with create_app(shop.folder / "celeriac.toml") as made:
        yield made


@pytest.mark.full
def test_running_tasks_send_their_follow_ups_to_a_full_server(shop: Project, app: Any, client: Any) -> None:
    def note(name: str) -> Any:
        return app.signature("shop.note", [name], immutable=True)

    app.send_task("shop.send")
    app.send_task("shop.replace")
    app.send_task("shop.fail", link_error=note("errback"))
    (note("step-0") | note("step-1")).delay()
    chord([note("part-0"), note("part-1")], note("body"), app=app).delay()
    client.config_set("maxmemory", 1)
    worker = shop.start_celeriac("worker", "web")
    expected = {f"{name}-{number}" for name in ("plain", "limited") for number in range(3)}
    expected |= {f"{name}-{number}" for name in ("member", "step", "part") for number in range(2)}
    expected |= {"unique", "delayed", "inner-part", "inner-body", "thread", "replacement", "errback", "body"}

    def all_have_run() -> bool:
        assert (shop.folder / "ran").exists()
        assert sorted((shop.folder / "ran").read_text().split()) == sorted(expected), worker.log
        return True

    eventually(all_have_run, within=90)
    with pytest.raises(NotSent, match="no memory left"):
        note("new").delay()


def test_follow_ups_cannot_grow_a_full_server_beyond_its_margin(app: Any, client: Any) -> None:
    client.config_set("appendonly", "no")
    client.setrange("ballast", 47 * MIB, "x")
    client.config_set("maxmemory", 1)
    with pytest.raises(NotSent, match="no memory left"):
        for _ in range(200):
            app.send_task("shop.note", ["x" * (MIB // 4)], parent_id="running")
    assert client.llen("default") > 0
    assert client.info("memory")["used_memory"] < 70 * MIB


@pytest.mark.parametrize(
    "command",
    [
        ("CONFIG", "SET", "maxmemory", 1),
        ("CONFIG", "SET", "min-replicas-to-write", 1),
        ("REPLICAOF", "127.0.0.1", "PORT"),
    ],
    ids=["full", "no-replicas", "read-only"],
)
def test_refused_send_is_not_reported_as_in_doubt(app: Any, client: Any, command: tuple[Any, ...]) -> None:
    app.send_task("shop.note", ["first"], ignore_result=True)
    client.execute_command(*(free_port() if part == "PORT" else part for part in command))
    with pytest.raises(NotSent, match=r"cannot be sent\. Nothing was sent\.") as refused:
        app.send_task("shop.note", ["second"], ignore_result=True)
    assert refused.value.sent_nothing
    assert client.llen("default") == 1
