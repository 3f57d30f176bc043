"""`celeriac restart` replaces the workers of `celeriac up` one at a time."""

import json
import os

import pytest

from celeriac.errors import SuperviseError
from celeriac.supervise.restart import RestartRequest, RestartRequestAndStatusFiles
from celeriac.system.locks import hold_file_lock
from support.diagnosis import assert_no_problem
from support.waiting import eventually

PLAN = """\
[celeriac]
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
executor = "solo"
mingle = false
replicas = {replicas}
[pools.idle]
queues = ["default"]
replicas = 0
"""

TASKS = """\
import time
from pathlib import Path
from celery import shared_task

@shared_task(name="shop.version")
def version():
    return "{version}"

@shared_task(name="shop.wait")
def wait():
    with open("runs", "a") as runs:
        runs.write("started\\n")
    while not Path("finish").exists():
        time.sleep(0.02)
"""


def start_up(project, replicas):
    shop = project(plan=PLAN.format(replicas=replicas), tasks=TASKS.format(version="old"))
    up = shop.start_celeriac("up", "--only", "web")
    up.wait_for_log("ready: ")
    return shop, up


def workers(shop):
    processes = json.loads((shop.folder / ".celeriac" / "up.json").read_text())["processes"]
    return {process["name"]: process["pid"] for process in processes}


def version(shop):
    return shop.celeriac("send", "shop.version", "--wait").stdout


@pytest.mark.full
def test_broken_code_keeps_the_old_worker_and_working_code_replaces_it(project):
    shop, up = start_up(project, replicas=1)
    before = workers(shop)
    assert shop.celeriac("restart", "idle").stderr.startswith("UP-073")

    shop.write("shop_tasks.py", "raise RuntimeError('bad release')\n")
    failed = shop.celeriac("restart", "web", "--delay", "0")
    assert failed.returncode == 1
    assert "web-2 exited, so web-1 was not replaced" in failed.stderr
    assert "bad release" in failed.stderr
    eventually(lambda: workers(shop) == before)
    shop.write("shop_tasks.py", TASKS.format(version="newer"))
    assert "old" in version(shop)

    shop.celeriac("send", "shop.wait")
    eventually((shop.folder / "runs").exists, within=60)
    restart = shop.start_celeriac("restart", "--delay", "0")
    assert "newer" in version(shop), "the new worker takes tasks while the old one is still busy"
    assert workers(shop)["web-1"] == before["web-1"]
    assert_no_problem(shop)
    shop.write("finish", "")
    assert restart.wait() == 0, restart.log
    assert restart.log.splitlines() == ["starting web-2 to replace web-1", "web-2 has replaced web-1"]
    eventually(lambda: list(workers(shop)) == ["web-2"])
    assert (shop.folder / "runs").read_text() == "started\n"
    assert up.stop() == 0


@pytest.mark.full
def test_workers_are_replaced_one_at_a_time(project):
    shop, _ = start_up(project, replicas=2)
    before = workers(shop)
    assert shop.celeriac("restart", "--delay", "0.5", within=120).stdout.splitlines() == [
        "starting web-3 to replace web-1",
        "web-3 has replaced web-1",
        "starting web-1 to replace web-2",
        "web-1 has replaced web-2",
    ]
    assert len(workers(shop)) == 2
    assert not set(workers(shop).values()) & set(before.values())


@pytest.mark.full
def test_worker_that_hangs_at_startup_times_out_and_up_can_stop_during_a_restart(project):
    shop, up = start_up(project, replicas=1)
    before = workers(shop)
    shop.write("shop_tasks.py", "import time\ntime.sleep(600)\n")
    assert "was not ready after 1s" in shop.celeriac("restart", "--timeout", "1", within=120).stderr
    assert workers(shop) == before

    shop.write("shop_tasks.py", TASKS.format(version="newer"))
    restart = shop.start_celeriac("restart", "--delay", "600")
    restart.wait_for_log("starting web-2")
    assert up.stop() == 0
    assert restart.wait() == 1
    assert "`celeriac up` has stopped" in restart.log


@pytest.mark.parametrize(("arguments", "code"), [((), "UP-073"), (("wbe",), "UP-011")])
def test_restart_without_workers_explains_why(project, arguments, code):
    assert project().celeriac("restart", *arguments).stderr.startswith(code)


def test_second_restart_is_refused_while_one_is_in_progress(tmp_path):
    request = RestartRequest(supervisor_pid=os.getpid(), pool=None, timeout_s=1, delay_s=0)
    with hold_file_lock(tmp_path / "restart.lock"), pytest.raises(SuperviseError, match="UP-074"):
        RestartRequestAndStatusFiles(tmp_path).request_restart_and_wait(request, print)


def test_restart_from_another_release_is_refused(project):
    old, _ = start_up(project, replicas=1)
    before = workers(old)
    new = project(plan=PLAN.format(replicas=1), tasks=TASKS.format(version="new"))
    (new.folder / ".celeriac").symlink_to(old.folder / ".celeriac")
    refused = new.celeriac("restart")
    assert refused.returncode == 2
    assert f"UP-964 `celeriac up` starts its workers in {old.folder.resolve()}" in refused.stderr
    assert workers(old) == before
