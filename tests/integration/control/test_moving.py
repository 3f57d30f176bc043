"""`celeriac move` between real brokers, including a move that is killed and repeated."""

import json
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from celeriac.coordination import ABSENT, open_coordination
from celeriac.plan import read_plan
from celeriac.schedule.ledger import LedgerEntry, ScheduleLedger, ScheduleState
from support.project import Project

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
state = "sqlite:///records.db"
[queues.high]
[queues.low]
[pools.web]
queues = ["high", "low"]
executor = "threads"
[tasks."shop.note"]
queue = "low"
[tasks."shop.limited"]
queue = "low"
concurrency = 1

[schedules.daily]
task = "shop.note"
cron = "0 9 * * *"
"""
TASKS = """\
import os
from celery import shared_task

@shared_task(name="shop.note")
def note(key):
    with open(os.environ["NOTES"], "a") as notes:
        notes.write(f"{key}\\n")

@shared_task(name="shop.limited")
def limited(key):
    note(key)
"""
SENDER = """\
from celeriac import create_app, send_many
create_app()
from shop_tasks import limited, note
send_many([note.s(str(n)).set(queue=("high", "low")[n % 2], priority=n % 10) for n in range(600)])
send_many([note.s(f"later-{n}").set(countdown=3600) for n in range(50)])
send_many([note.s(f"soon-{n}").set(countdown=8) for n in range(50)])
send_many([limited.s(f"limited-{n}") for n in range(10)])
"""
KILLED_MOVE = """\
import os, signal, sys
from celeriac.control.storage.moving import move_between_brokers
from celeriac.plan import read_plan

plan = read_plan("celeriac.toml")
move_between_brokers(plan, plan.broker, sys.argv[1], lambda count: count and os.kill(os.getpid(), signal.SIGKILL))
"""
NAMES = ("sqlite", "redis", "cluster", "rabbitmq")


def url_of(name: str, request: pytest.FixtureRequest, folder: Path) -> str:
    if name == "sqlite":
        return f"sqlite:///{folder / 'other' / 'broker.db'}"
    if name == "cluster":
        return str(request.getfixturevalue("redis_cluster").space())
    if name == "postgres":
        return str(request.getfixturevalue("postgres_url"))
    if name == "rabbitmq":
        return str(request.getfixturevalue("rabbitmq_server").new_vhost())
    # What a killed move had in hand in an earlier test comes back to its queue.
    request.getfixturevalue("redis_server").flush()
    return str(request.getfixturevalue("redis_server").database(11))


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("source", "target"),
    [
        ("redis", "cluster"),
        ("cluster", "sqlite"),
        ("sqlite", "redis"),
        ("redis", "rabbitmq"),
        ("sqlite", "postgres"),
        ("postgres", "redis"),
        pytest.param("rabbitmq", "redis", marks=pytest.mark.soak),
    ],
)
@pytest.mark.full(except_for=["sqlite-redis"])
def test_killed_move_loses_and_duplicates_no_task(
    source: str, target: str, request: pytest.FixtureRequest, project: Callable[..., Project], tmp_path: Path
) -> None:
    old, new = (url_of(name, request, tmp_path) for name in (source, target))
    notes = tmp_path / "notes"
    shop = project(plan=PLAN.format(broker=old), tasks=TASKS, environ={"NOTES": str(notes)})
    sent = shop.run(sys.executable, "-c", SENDER, within=60)
    assert sent.returncode == 0, sent.stderr
    killed = shop.run(sys.executable, "-c", KILLED_MOVE, new)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    expected = {str(n) for n in range(600)} | {f"soon-{n}" for n in range(50)}
    expected |= {f"limited-{n}" for n in range(10)}
    shop.write("celeriac.toml", PLAN.format(broker=new))
    worker = shop.start_celeriac("worker", "web")

    def ran() -> Counter[str]:
        return Counter(notes.read_text().splitlines()) if notes.exists() else Counter()

    moved: Any = {}
    ends = time.monotonic() + 200  # a lease lasts while nobody renews any, as between two of these calls
    while not expected <= ran().keys() and time.monotonic() < ends:
        # What a killed process had in hand comes back with the end of its lease.
        said = shop.celeriac("move", "--from", old, "--to", new, "--json", within=120)
        assert said.returncode == 0, said.stderr
        moved = json.loads(said.stdout)
        time.sleep(1)
    assert expected <= ran().keys(), (sorted(expected - ran().keys())[:5], moved)
    assert not any(key.startswith("later") for key in ran())
    if target != "rabbitmq":  # which cannot tell a message that it has
        assert [key for key, count in ran().items() if count > 1] == []
        queues = json.loads(shop.celeriac("queues", "--json").stdout)["queues"]
        assert sum(each["delayed"] or 0 for each in queues) == 50
    worker.signal(signal.SIGTERM)
    assert worker.wait(within=60) == 0


@pytest.mark.full
def test_schedules_continue_from_their_position_on_the_new_broker(
    redis_server: Any, project: Callable[..., Project]
) -> None:
    redis_server.flush()
    old, new = redis_server.database(12), redis_server.database(13)
    shop = project(plan=PLAN.format(broker=old), tasks=TASKS)
    plan = read_plan(shop.folder / "celeriac.toml")
    entry = ScheduleState(text="0 9 * * * UTC", settled=time.time() - 60, sent=7)
    with_store = ScheduleLedger(open_coordination(plan.coordination), "shop")
    with_store.write(LedgerEntry("daily", entry, ABSENT), entry)
    assert json.loads(shop.celeriac("move", "--to", new, "--json").stdout)["schedules"] == ["daily"]
    here, there = with_store.read("daily"), ScheduleLedger(open_coordination(new), "shop").read("daily")
    assert there is not None
    assert there.entry == entry
    assert here is not None
    assert here.entry.paused_at is not None
    assert json.loads(shop.celeriac("move", "--to", new, "--json").stdout)["schedules"] == []


@pytest.mark.full
@pytest.mark.parametrize("is_coordination", [False, True])
def test_move_from_an_empty_database_says_that_it_found_nothing(
    is_coordination: bool, redis_server: Any, project: Callable[..., Project]
) -> None:
    redis_server.flush()
    old, new, wrong = map(redis_server.database, (12, 13, 14))
    shop = project(plan=PLAN.format(broker=old), tasks=TASKS)
    said = shop.celeriac("move", "--from", wrong, *(["--coordination"] if is_coordination else ["--to", new]))
    assert f"Found no tasks or schedules in {wrong}." in said.stdout


@pytest.mark.parametrize(("to", "code"), [("same", "UP-070"), ("memory://", "UP-071"), ("nowhere", "UP-071")])
def test_unsupported_target_is_rejected(to: str, code: str, project: Callable[..., Project]) -> None:
    shop = project(plan=PLAN.format(broker="sqlite:///broker.db"), tasks=TASKS)
    said = shop.celeriac("move", "--to", "sqlite:///broker.db" if to == "same" else to)
    assert said.returncode != 0
    assert code in said.stderr
