"""`celeriac release`, and the readiness of a worker that lacks the plan's tasks."""

import threading
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from celery import Celery

from celeriac.app.checks.missing_tasks import describe_missing_tasks
from celeriac.control.fleet import deployments
from celeriac.plan import Plan
from celeriac.plan.reading import plan_from_mapping
from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
[queues.default]
[pools.web]
queues = ["default"]
executor = "solo"
[deploy]
release = "python migrate.py"
"""
MIGRATE = """\
import os, time
with open("runs", "a") as runs:
    runs.write("x")
while os.path.exists("hold"):
    time.sleep(0.02)
raise SystemExit(os.path.exists("broken"))
"""


@pytest.fixture
def shop(project: Callable[..., Project]) -> Project:
    shop = project(plan=PLAN)
    shop.write("migrate.py", MIGRATE)
    return shop


def test_release_command_runs_once_for_each_version(shop: Project) -> None:
    hold, runs = shop.write("hold", ""), shop.folder / "runs"
    hosts = [shop.start_celeriac("release") for _ in range(3)]
    eventually(runs.exists, within=60)
    assert all(host.is_running() for host in hosts)
    hold.unlink()
    assert [host.wait(within=60) for host in hosts] == [0, 0, 0]
    assert runs.read_text() == "x"
    shop.write("0002_orders.sql", "CREATE TABLE orders ()")
    assert shop.celeriac("release").returncode == 0
    assert runs.read_text() == "xx"


def test_failed_release_command_runs_again(shop: Project) -> None:
    broken = shop.write("broken", "")
    failed = shop.celeriac("release")
    assert failed.returncode == 1
    assert "DEPLOY-017" in failed.stderr
    broken.unlink()
    assert shop.celeriac("release").returncode == 0
    assert (shop.folder / "runs").read_text() == "xx"


def test_lease_is_renewed_while_the_action_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deployments, "_LEASE", timedelta(seconds=0.4))
    renewed = threading.Event()
    monkeypatch.setattr(deployments, "_renew", lambda *_: renewed.set())
    assert deployments.run_once(Plan(folder=tmp_path), "key", lambda: renewed.wait(60))
    assert renewed.is_set()


@pytest.mark.full
def test_worker_without_tasks_is_alive_but_not_ready(shop: Project) -> None:
    shop.start_celeriac("worker", "web").wait_for_log("is not ready, because its app has no tasks")
    eventually(
        lambda: "not ready: its app has no tasks" in shop.celeriac("probe", "--ready").stdout, within=60
    )
    assert shop.celeriac("probe", "--ready").returncode == 1
    assert shop.celeriac("probe").returncode == 0


@pytest.mark.parametrize(
    ("entries", "missing"),
    [
        ({"tasks": {"kiosk.*": {"queue": "default"}}}, ""),
        ({"tasks": {"post.*": {"queue": "default"}}}, "post.*"),
        ({"tasks": {"post.send": {}}}, "post.send"),
        ({"tasks": {"post.send": {"queue": "mail"}}}, ""),
        ({"schedules": {"nightly": {"task": "kiosk.report", "every": "1h"}}}, "kiosk.report"),
        ({"schedules": {"nightly": {"task": "kiosk.report", "every": "1h", "queue": "mail"}}}, ""),
    ],
)
def test_worker_lacks_only_tasks_of_its_own_queues(
    tmp_path: Path, entries: dict[str, object], missing: str
) -> None:
    app = Celery(set_as_current=False)

    @app.task(name="kiosk.pay", shared=False)
    def pay() -> None: ...

    pools = {"web": {"queues": ["default"]}, "mail": {"queues": ["mail"]}}
    plan = plan_from_mapping({"queues": {"default": {}, "mail": {}}, "pools": pools, **entries}, tmp_path, {})
    assert describe_missing_tasks(app, plan, "web") == (missing and f"its app lacks the plan's {missing}")


def test_worker_lacks_nothing_if_the_imported_modules_define_no_task_yet(tmp_path: Path) -> None:
    tables = {"queues": {"default": {}}, "pools": {"web": {"queues": ["default"]}}}
    plan = plan_from_mapping({"imports": ["tasks"], **tables}, tmp_path, {})
    app = Celery(set_as_current=False)
    app.tasks.clear()  # Other tests have defined shared tasks.
    assert describe_missing_tasks(app, plan, "web") == ""
