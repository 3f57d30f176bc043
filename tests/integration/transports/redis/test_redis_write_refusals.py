"""While Redis refuses writes, all processes wait, and no successful task is reported as failed."""

import json
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from redis import Redis, RedisError

from celeriac.publish.spool import Spool
from celeriac.records import DeadLetterStore, LetterFilter
from faults.redis_faults import FaultyRedis
from servers.redis_server import free_port
from support.project import Project
from support.waiting import eventually

#: Longer than the socket timeout.
REFUSES_S = 6.0

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{url}"
results = "{url}"
coordination = "{url}"

[queues.forked]
[queues.alone]

[pools.forked]
queues = ["forked"]
executor = "prefork"
[pools.alone]
queues = ["alone"]
executor = "solo"

[tasks."shop.paced"]
rate = "5/s"

[schedules.tick]
task = "shop.tick"
every = "1s"
catch_up = "all"
[beat]
lease = "2s"

[sending]
deadline = "2s"
[sending.spool]
"""

TASKS = """\
import os, sys, time
from pathlib import Path
from celery import shared_task

def note(name, text):
    with open(name, "ab", buffering=0) as history:  # One write keeps concurrent lines intact.
        history.write(f"{text}\\n".encode())

@shared_task(name="shop.work")
def work(key, seconds=0.0):
    note("started", key)
    time.sleep(seconds)
    while Path("not yet").exists():
        time.sleep(0.05)
    note("ended", key)
    return key

@shared_task(name="shop.fail")
def fail(key):
    raise ValueError(key)

@shared_task(name="shop.paced")
def paced(key):
    note("ended", key)

@shared_task(name="shop.tick", bind=True)
def tick(self):
    note("ticks", self.request.headers["celeriac-slot"])

def produce():
    from celeriac import create_app
    app, number = create_app(), 0
    while not Path("enough").exists():
        number += 1
        queue = ("forked", "alone")[number % 2]
        for name, arguments in (("work", [f"{queue}-{number}", 0.5 * (number % 5 == 0)]), ("fail", [number])):
            if name == "fail" and number % 10:
                continue
            try:
                sent = app.signature(f"shop.{name}", arguments, queue=queue).delay()
            except Exception as error:
                note("refused", repr(error))
            else:
                note(f"sent-{name}", f"{arguments[0]} {sent.id}")
        time.sleep(0.1)

if __name__ == "__main__":
    produce()
"""


def lines(project: Project, name: str) -> list[str]:
    path = project.folder / name
    return path.read_text().splitlines() if path.exists() else []


class Refusing:
    """Context managers that make a server refuse commands."""

    def __init__(self, server: FaultyRedis) -> None:
        self._server = server

    @contextmanager
    def configured(self, name: str, value: object) -> Iterator[None]:
        with Redis.from_url(self._server.url) as client:
            before = client.config_get(name)[name]
            client.config_set(name, str(value))
            yield
            client.config_set(name, before)

    @contextmanager
    def demoted(self) -> Iterator[None]:
        """A failover gone wrong: the server follows one that is not there, until it is promoted."""
        with Redis.from_url(self._server.url) as client:
            client.replicaof("127.0.0.1", str(free_port()))
            yield
            client.replicaof("NO", "ONE")

    @contextmanager
    def without_replicas(self) -> Iterator[None]:
        with self.configured("min-replicas-to-write", 1):
            yield

    @contextmanager
    def full(self) -> Iterator[None]:
        with self.configured("maxmemory", 1):
            yield

    @contextmanager
    def paused(self) -> Iterator[None]:
        with Redis.from_url(self._server.url) as client:
            client.execute_command("CLIENT", "PAUSE", 60_000, "WRITE")
            yield
            client.execute_command("CLIENT", "UNPAUSE")

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Block the server with an endless script."""
        with Redis.from_url(self._server.url) as client, suppress(RedisError):
            client.config_set("lua-time-limit", 100)
            endless = threading.Thread(target=_run_for_ever, args=(self._server.url,))
            endless.start()
            yield
            client.script_kill()
            endless.join()

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Restart the server with slow loading, so that it responds with LOADING."""
        with Redis.from_url(self._server.url) as client:
            client.config_set("appendfsync", "no")
            client.bgrewriteaof()  # else each command since the start would be delayed
            eventually(lambda: not client.info("persistence")["aof_rewrite_in_progress"])
            keys = sum(each["keys"] for each in client.info("keyspace").values())
            slowly = {"key-load-delay": round(REFUSES_S * 1e6 / keys)}
            if client.config_get(
                "loading-process-events-interval-bytes"
            ):  # since Redis 7: else it says nothing
                slowly["loading-process-events-interval-bytes"] = 1024
        self._server.kill()
        self._server.start(
            *(part for each in slowly.items() for part in (f"--{each[0]}", str(each[1]))), waits=False
        )
        yield
        with Redis.from_url(self._server.url) as client:
            eventually(lambda: _answers(client), within=60)


def _run_for_ever(url: str) -> None:
    with Redis.from_url(url, socket_timeout=None) as client, suppress(RedisError):
        client.eval("while true do end", 0)


def _answers(client: Any) -> bool:
    try:
        return bool(client.ping())
    except Exception:
        return False


class Shop:
    """A running plan that uses one Redis, and a process that keeps sending tasks."""

    def __init__(self, project: Project, server: FaultyRedis) -> None:
        self.project = project
        self.server = server
        self.up = project.start_celeriac("up")
        self.up.wait_for_log("ready:", within=60)
        self.sender = project.start(sys.executable, "shop_tasks.py")
        eventually(lambda: len(lines(project, "ended")) > 5 and lines(project, "ticks"))
        self.family = self.processes()

    def processes(self) -> set[int]:
        """The processes that `up` has started, without the slots of their pools."""
        return {each.pid for each in self.up.family()[0].children()}

    def works_on(self) -> None:
        sent, ended = len(lines(self.project, "sent-work")), Counter(lines(self.project, "ended"))
        eventually(lambda: len(lines(self.project, "sent-work")) > sent + 5)
        keys = {line.split()[0] for line in lines(self.project, "sent-work")}
        eventually(lambda: not keys - set(lines(self.project, "ended")), within=60)
        assert ended

    def letters(self) -> set[str]:
        """The ids of the tasks that failed, as the recorder has written them."""
        with closing(DeadLetterStore("sqlite:///.celeriac/records.db", self.project.folder)) as records:
            return {str(each.task_id) for each in records.find(LetterFilter(), limit=10_000)}

    def outcomes(self, task_ids: list[str]) -> list[str]:
        """Return the stored states of these tasks."""
        keys = [f"celery-task-meta-{task_id}" for task_id in task_ids]
        with Redis.from_url(self.server.url) as client:
            kept: Any = client.mget(keys)
            return [json.loads(each)["status"] if each else "nothing" for each in kept]


@contextmanager
def running(folder: Path) -> Iterator[FaultyRedis]:
    server = FaultyRedis(folder)
    try:
        yield server
    finally:
        server.kill()


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with running(tmp_path_factory.mktemp("refusing")) as server:
        folder = tmp_path_factory.mktemp("shop")
        project = Project(folder, plan=PLAN.format(url=server.url), tasks=TASKS, environ={})
        try:
            yield Shop(project, server)
        finally:
            project.close()


@pytest.mark.parametrize("how", ["demoted", "without_replicas", "full", "paused", "busy", "loading"])
@pytest.mark.full
def test_all_processes_recover_after_redis_refuses_writes(how: str, shop: Shop) -> None:
    project = shop.project
    with getattr(Refusing(shop.server), how)():
        time.sleep(REFUSES_S)
    shop.works_on()
    started = Counter(lines(project, "started"))
    assert max(started.values()) == 1, "nobody died, so nothing runs twice"
    assert shop.processes() == shop.family, f"a process has ended:\n{shop.up.log}"
    assert not lines(project, "refused"), "the spool takes what the broker does not"
    assert Spool(project.folder / ".celeriac/spool.db", 1).stats().aside == 0
    failed = {line.split()[1] for line in lines(project, "sent-fail")}
    eventually(lambda: failed <= shop.letters())
    letters = shop.letters()
    eventually(lambda: letters <= {line.split()[1] for line in lines(project, "sent-fail")})
    # The sender keeps sending, so a busy worker may never be done with all tasks.
    sent_so_far = [line.split()[1] for line in lines(project, "sent-work")]
    eventually(lambda: set(shop.outcomes(sent_so_far)) == {"SUCCESS"})
    eventually(lambda: float(lines(project, "ticks")[-1]) > time.time() - 3)

    def each_slot_ran_once() -> bool:
        slots = sorted(float(each) for each in lines(project, "ticks"))
        assert slots == [slots[0] + number for number in range(len(slots))]
        return True

    # The latest ticks can finish out of order.
    eventually(each_slot_ran_once)


@pytest.mark.parametrize("executor", ["prefork", "processes", "solo", "threads"])
@pytest.mark.full
def test_a_worker_stops_while_redis_refuses_and_its_task_is_kept(
    executor: str, tmp_path: Path, time_budget
) -> None:
    (tmp_path / "redis").mkdir()
    with running(tmp_path / "redis") as server:
        plan = PLAN.format(url=server.url).replace('"prefork"', f'"{executor}"')
        project = Project(tmp_path / "shop", plan=plan, tasks=TASKS, environ={})
        try:
            worker = project.start_celeriac("worker", "forked")
            worker.wait_for_log("ready", within=60)
            project.write("not yet", "")
            sent = project.celeriac("send", "shop.work", "one", "--queue", "forked")
            assert sent.returncode == 0, sent.stderr
            eventually(lambda: lines(project, "started"))
            with Refusing(server).demoted():
                (project.folder / "not yet").unlink()
                eventually(lambda: lines(project, "ended"))
                began = time.monotonic()
                assert worker.stop(within=60) == 0, worker.log
                time_budget(time.monotonic() - began, 20)
            heir = project.start_celeriac("worker", "forked")
            eventually(lambda: len(lines(project, "ended")) == 2 or sent.stdout.strip() in heir.log)
            with Redis.from_url(server.url) as client:
                eventually(lambda: not client.exists("forked", *client.keys("celeriac:{forked}:held:*")))
                assert not client.llen("celeriac.dead"), "what has ended well is no dead letter"
        finally:
            project.close()


@pytest.mark.full
def test_new_worker_drains_a_redis_that_is_out_of_memory(tmp_path: Path) -> None:
    (tmp_path / "redis").mkdir()
    with running(tmp_path / "redis") as server:
        project = Project(tmp_path / "shop", plan=PLAN.format(url=server.url), tasks=TASKS, environ={})
        try:
            project.write(
                "send.py",
                "from celeriac import create_app, send_many\n"
                "tasks = [('shop.work', (f'work-{n}',), {}, {'queue': 'forked'}) for n in range(100)]\n"
                "tasks += [('shop.paced', (f'paced-{n}',), {}, {'queue': 'forked'}) for n in range(10)]\n"
                "tasks += [('shop.fail', (n,), {}, {'queue': 'forked'}) for n in range(3)]\n"
                "app = create_app()\n"
                "print(*[result.id for result in send_many(tasks, app=app)][:100])\n",
            )
            sent = project.run(sys.executable, "send.py")
            assert sent.returncode == 0, sent.stderr
            with Refusing(server).full(), Redis.from_url(server.url) as client:
                worker = project.start_celeriac("worker", "forked")
                eventually(lambda: len(lines(project, "ended")) == 110 or not worker.is_running(), within=60)
                assert worker.is_running(), worker.log
                eventually(lambda: client.llen("celeriac.dead") == 3)
                result_keys = [f"celery-task-meta-{task_id}" for task_id in sent.stdout.split()]
                eventually(lambda: not client.exists("forked", "celeriac:{forked}:delayed"))
                eventually(
                    lambda: all(
                        raw and json.loads(raw)["status"] == "SUCCESS" for raw in client.mget(result_keys)
                    )
                )
        finally:
            project.close()
