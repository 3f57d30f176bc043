"""A worker's slots follow the backlog, and removing a slot loses no task."""

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from celery import Celery

from celeriac import adopt
from celeriac_probe import heartbeats
from support.project import Project, Running

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "sqlite:///results.db"

[queues.default]
max_wait = "2s"

[pools.web]
queues = ["default"]
autoscale = {{ min = 1, max = 4 }}
prefetch = 1
"""

TASKS = """\
import os, time
from celery import shared_task

@shared_task(name="shop.note")
def note(number, duration_s):
    until = time.monotonic() + duration_s
    while time.monotonic() < until and not os.path.exists("hurry"):
        time.sleep(0.02)
    # Written last, so that an interrupted run leaves nothing.
    with open("noted", "a") as noted:
        noted.write(f"{number}\\n")
"""

Eventually = Callable[..., object]


@pytest.fixture(params=["sqlite", "redis", "rabbitmq", pytest.param("postgres", marks=pytest.mark.full)])
def broker(request: pytest.FixtureRequest) -> str:
    if request.param == "sqlite":
        return "sqlite:///broker.db"
    if request.param == "postgres":
        return str(request.getfixturevalue("postgres_url"))
    if request.param == "rabbitmq":
        return str(request.getfixturevalue("rabbitmq_server").new_vhost())
    server = request.getfixturevalue("redis_server")
    server.flush()
    return str(server.url)


class Shop:
    def __init__(self, project: Project, *, environ: dict[str, str] | None = None) -> None:
        self.project = project
        project.environ.update(environ or {})
        self.worker: Running = project.start_celeriac("worker", "web")
        self.worker.wait_for_log("ready.")
        self.app = adopt(Celery("shop", set_as_current=False), project.folder / "celeriac.toml")
        self.app.conf.include = []

    def send(self, first: int, last: int, duration_s: float) -> None:
        for number in range(first, last):
            self.app.send_task("shop.note", (number, duration_s))

    def hurry(self) -> None:
        """End the running tasks, and make all later ones return at once."""
        self.project.write("hurry", "")

    def slots(self) -> int:
        found = heartbeats.read_all(str(self.project.folder / ".celeriac" / "workers"))
        return next((each.slots for each in found if each.alive), 0)

    def noted(self) -> list[int]:
        path: Path = self.project.folder / "noted"
        return sorted(map(int, path.read_text().split())) if path.exists() else []

    def held(self) -> int:
        """Messages that are with the worker."""
        told = json.loads(self.project.celeriac("status", "--json").stdout)
        return next(int(it["unacked"]) for it in told["queues"] if it["name"] == "default")

    def bound(self, most: int, least: int) -> None:
        replies = self.app.control.autoscale(most, least, reply=True, limit=1, timeout=60)
        assert "autoscale now" in str(replies)


@pytest.mark.full
def test_slots_grow_while_messages_wait_and_not_before(
    project: Callable[..., Project], broker: str, eventually: Eventually
) -> None:
    shop = Shop(project(plan=PLAN.format(broker=broker), tasks=TASKS))
    assert eventually(shop.slots) == 1
    shop.send(0, 100, 1)
    eventually(lambda: shop.slots() == 4)
    shop.hurry()
    eventually(lambda: shop.noted() == list(range(100)))
    because = re.findall(r"has (\d) slots now, and had (\d): (.*)", shop.worker.log)
    # The size of a step depends on how many messages had arrived by then, but it at most doubles the slots.
    assert because[0][:2] == ("2", "1"), shop.worker.log
    assert all(int(after) <= 2 * int(before) for after, before, _ in because), shop.worker.log
    assert "wait" in because[0][2]


@pytest.mark.full
def test_environment_overrides_the_autoscale_bounds(
    project: Callable[..., Project], eventually: Eventually
) -> None:
    shop = Shop(
        project(plan=PLAN.format(broker="sqlite:///broker.db"), tasks=TASKS),
        environ={"CELERY_AUTOSCALE_MIN": "2", "CELERY_AUTOSCALE_MAX": "3"},
    )
    assert eventually(shop.slots) == 2
    shop.send(0, 100, 1)
    eventually(lambda: shop.slots() == 3)
    before = len(shop.noted())
    eventually(lambda: len(shop.noted()) >= before + 9)  # Long enough for another decision.
    assert shop.slots() == 3


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_worker_starts_at_its_concurrency_and_keeps_its_range(
    project: Callable[..., Project], eventually: Eventually, executor: str
) -> None:
    plan = PLAN.format(broker="sqlite:///broker.db") + f'executor = "{executor}"\nconcurrency = 3\n'
    shop = Shop(project(plan=plan, tasks=TASKS))
    [stats] = shop.app.control.inspect(limit=1, timeout=60).stats().values()
    assert [stats["autoscaler"][name] for name in ("min", "current", "max")] == [1, 3, 4]
    assert "slots now" not in shop.worker.log
    shop.bound(2, 1)
    eventually(lambda: shop.slots() == 2)
    shop.send(0, 10, 0)
    eventually(lambda: shop.noted() == list(range(10)))


@pytest.mark.full
def test_worker_warns_when_a_variable_disables_autoscaling(project: Callable[..., Project]) -> None:
    plan = PLAN.format(broker="sqlite:///broker.db")
    shop = project(plan=plan, tasks=TASKS, environ={"CELERY_CONCURRENCY": "2"})
    log = shop.start_celeriac("worker", "web").wait_for_log("CELERY_CONCURRENCY=2 turns off autoscale")
    assert "of pool web (1 to 4)" in log


@pytest.mark.full
def test_prefetch_follows_the_current_number_of_slots(
    project: Callable[..., Project], eventually: Eventually
) -> None:
    shop = Shop(project(plan=PLAN.format(broker="sqlite:///broker.db"), tasks=TASKS))
    shop.bound(1, 1)
    shop.send(0, 200, 0.5)
    # The worker starts with the prefetch count of four slots, and lowers it within a few seconds.
    eventually(lambda: shop.noted() and shop.held() == 1, every=0.2)
    assert len(shop.noted()) < 190, "the backlog was nearly empty"


@pytest.mark.full
def test_shrinking_under_load_loses_and_duplicates_no_task(
    project: Callable[..., Project], broker: str, eventually: Eventually
) -> None:
    shop = Shop(project(plan=PLAN.format(broker=broker), tasks=TASKS))
    sent = 0
    for _ in range(2):
        shop.bound(4, 4)
        eventually(lambda: shop.slots() == 4, within=60)
        shop.send(sent, sent + 60, 0.02)
        sent += 60
        shop.bound(1, 1)
        shop.send(sent, sent + 40, 0.02)
        sent += 40
        eventually(lambda: shop.slots() == 1, within=60)
    eventually(lambda: shop.noted() == list(range(sent)), within=60)
    assert "WorkerLost" not in shop.worker.log
