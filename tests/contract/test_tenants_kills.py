"""Priorities, turns and ordered keys, kept by real workers that are killed, on Redis, PostgreSQL and SQLite."""

import os
from pathlib import Path

import celery
import pytest

import celeriac
from support.project import Project, Running
from support.waiting import eventually

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

ACCOUNTS, ENTRIES, BACKLOG, PERMITS = "xyz", 10, 600, 4
PLAN = f"""\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "BROKER"

[queues.default]

[pools.web]
queues = ["default"]
executor = "processes"
concurrency = 3

[limits.imports]
concurrency = {PERMITS}
fair = true

[tasks."shop.load"]
limit = "imports"
key = "customer"

[tasks."shop.post"]
key = "account"
concurrency = 1
ordered = true
retry = {{ limit = 3, backoff = "1s", jitter = false, on = ["OSError"] }}
"""
TASKS = f"""\
import os, signal, time
from pathlib import Path
from celery import shared_task
from support.locks import Locked

def note(name, text):
    with open(name, "ab", buffering=0) as file:
        file.write(f"{{text}}\\n".encode())

def is_first(event):
    return not Path(event).exists() and Path(event).touch() is None

@shared_task(name="shop.load")
def load(customer, number):
    with Locked(Path(), "imports", {PERMITS}):
        note("loads", f"{{customer}}-{{number}}")
        time.sleep(0.02 if Path("hurry").exists() else 0.5)

@shared_task(name="shop.post", bind=True)
def post(self, account, number):
    note(account, f"start-{{number}}")
    if number % 4 == 1 and not self.request.retries:
        raise OSError("busy")
    if number == 2 and is_first(f"killed-{{account}}"):
        os.kill(os.getpid(), signal.SIGKILL)
    if (account, number) == ("y", 4) and is_first("killed-worker"):
        os.killpg(0, signal.SIGKILL)
    if (account, number) == ("x", 6) and not Path("repaired").exists():
        raise ValueError("broken")
    note(account, f"end-{{number}}")
"""


def lines_of(shop: Project, name: str) -> list[str]:
    path = shop.folder / name
    return path.read_text().split() if path.exists() else []


@pytest.fixture(params=["redis", "postgres", "sqlite"])
def broker(request, tmp_path) -> str:
    if request.param == "redis":
        (server := request.getfixturevalue("redis_server")).flush()
        return server.database(4)
    if request.param == "postgres":
        return request.getfixturevalue("postgres_server").new_database()
    return f"sqlite:///{tmp_path}/broker.db"


def test_turns_and_order_hold_under_kills(broker, project):
    shop: Project = project(plan=PLAN.replace("BROKER", broker), tasks=TASKS)
    shop.environ["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[1])
    app = celeriac.adopt(celery.Celery("shop", set_as_current=False), shop.folder / "celeriac.toml")
    operator = celeriac.Operator(app)

    @app.task(name="shop.load", shared=False)
    def load(customer, number): ...

    @app.task(name="shop.post", shared=False)
    def post(account, number): ...

    def start() -> Running:
        worker = shop.start_celeriac("worker", "web")
        worker.wait_for_log("ready")
        return worker

    def starts_before(customer: str, **options: int) -> int:
        load.apply_async((customer, -1), **options)
        sent_at = len(lines_of(shop, "loads"))
        eventually(lambda: f"{customer}--1" in lines_of(shop, "loads"), within=120)
        return lines_of(shop, "loads").index(f"{customer}--1") - sent_at

    celeriac.send_many(load.s("large", number) for number in range(BACKLOG))
    start(), start()
    celeriac.send_many(post.s(account, number) for account in ACCOUNTS for number in range(ENTRIES))
    eventually((shop.folder / "killed-worker").exists, within=180)
    start()
    # A few calls are at the broker, and at most two of the large customer are ahead in line.
    assert starts_before("small") <= 3 * PERMITS
    assert starts_before("large", priority=9) <= 3 * PERMITS
    (shop.folder / "hurry").touch()

    [letter] = eventually(operator.dead_letters, within=180)
    eventually(lambda: all(f"end-{ENTRIES - 1}" in lines_of(shop, it) for it in "yz"), within=180)
    assert "start-7" not in lines_of(shop, "x")
    (shop.folder / "repaired").touch()
    operator.replay(letter.id)
    eventually(lambda: f"end-{ENTRIES - 1}" in lines_of(shop, "x"), within=120)
    eventually(lambda: len(set(lines_of(shop, "loads"))) == BACKLOG + 2, within=180)
    app.close()

    assert not (shop.folder / "broken").exists()
    for account in ACCOUNTS:
        # A call whose acknowledgement was lost runs again, so only the first of each line counts.
        expected = [f"{event}-{number}" for number in range(ENTRIES) for event in ("start", "end")]
        assert list(dict.fromkeys(lines_of(shop, account))) == expected
