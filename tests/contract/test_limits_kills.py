"""Limits, order and unique tasks, kept by workers that are killed at random, on each coordination store."""

import os
import random
import signal
import time
from collections import defaultdict
from pathlib import Path

import celery
import pytest

import celeriac
from celeriac import send_many
from servers.redis_server import RedisServer
from support.project import Project, Running
from support.waiting import eventually

#: each task is offered, called, taken and left: 100,000 contended operations
TASKS_SENT, AT_ONCE, ACCOUNTS = 25_000, 1_000, 10
WORKERS = 2

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "{broker}"
coordination = "{coordination}"

[queues.default]

[pools.web]
queues = ["default"]
executor = "processes"
concurrency = 4

[tasks."shop.pair"]
key = "account"
concurrency = 2

[tasks."shop.bill"]
key = "account"
concurrency = 1

[tasks."shop.sync"]
key = "account"
unique = {{ key = "account" }}
"""

TASKS = """\
from pathlib import Path
from celery import shared_task
from support.locks import Locked

def work(kind, most, account, number):
    with Locked(Path(), f"{kind}-{account}", most), open("ended", "ab", buffering=0) as ended:
        ended.write(f"{kind}-{account} {number}\\n".encode())

@shared_task(name="shop.pair")
def pair(account, number):
    work("pair", 2, account, number)

@shared_task(name="shop.bill")
def bill(account, number):
    work("bill", 1, account, number)

@shared_task(name="shop.sync")
def sync(account, number):
    work("sync", 1, account, number)
"""


class Ended:
    """What tasks have noted at their end, by kind and account: each number once, in the order of their first ends."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read = 0
        self._rest = b""
        self.numbers: dict[str, dict[int, None]] = defaultdict(dict)

    def count(self) -> int:
        """Return how many of those have ended that each run."""
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._read)
                new = file.read()
            self._read += len(new)
            *lines, self._rest = (self._rest + new).split(b"\n")
            for line in lines:
                who, number = line.decode().split()
                self.numbers[who][int(number)] = None
        return sum(len(numbers) for who, numbers in self.numbers.items() if not who.startswith("sync"))


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_no_limit_order_or_claim_is_broken_by_many_kills(
    coordination_url: str, project, redis_server: RedisServer
) -> None:
    broker = redis_server.database(4)
    shop: Project = project(plan=PLAN.format(broker=broker, coordination=coordination_url), tasks=TASKS)
    shop.environ["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[1])
    app = celeriac.adopt(celery.Celery("shop", set_as_current=False), shop.folder / "celeriac.toml")

    def call(account: int, number: int) -> None: ...

    pair, bill, sync = (
        app.task(name=f"shop.{name}", shared=False)(call) for name in ("pair", "bill", "sync")
    )
    ended = Ended(shop.folder / "ended")

    def has_room() -> bool:
        assert not (broken := shop.folder / "broken").exists(), broken.read_text()
        return ended.count() > sent - 3 * AT_ONCE

    def start() -> Running:
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready")
        return worker

    draw = random.Random(1)
    workers = [start() for _ in range(WORKERS)]
    began, sent, kills = time.monotonic(), 0, 0
    calls = []
    while sent < TASKS_SENT:
        numbers = range(sent // 2, (sent + AT_ONCE) // 2)
        send_many((task, (number % ACCOUNTS, number)) for number in numbers for task in (pair, bill))
        sent += AT_ONCE
        calls += [sync.delay(number % ACCOUNTS, number) for number in numbers[::10]]
        eventually(has_room, within=300)
        time.sleep(draw.uniform(0.0, 0.5))  # the random phase is the test
        victim = draw.randrange(WORKERS)
        kills += 1
        if draw.random() < 0.1:
            workers[victim].signal_group(signal.SIGKILL)
            workers[victim] = start()
        elif len(family := workers[victim].family()) > 1:
            draw.choice(family[1:]).kill()
    eventually(lambda: has_room() and ended.count() == sent, within=300)
    for each in calls:
        each.get(timeout=100)
    for account in range(ACCOUNTS):
        expected = list(range(account, sent // 2, ACCOUNTS))
        assert sorted(ended.numbers[f"pair-{account}"]) == expected
        assert list(ended.numbers[f"bill-{account}"]) == expected
    app.close()
    print(f"{sent:,} tasks, {len(calls):,} unique calls, {kills} kills, {time.monotonic() - began:.0f} s")
