"""`celeriac up -- COMMAND`: the plan runs while the command runs."""

import json
import os
import signal
import socket
import sys

import psutil
import pytest

from support.project import PLAN

SEND = "import sys; from celeriac import create_app; app = create_app(); import shop_tasks; "
ADD = SEND + "print('sum', shop_tasks.add.delay(2, 3).get(timeout=60))"


@pytest.mark.full
def test_command_runs_with_workers_that_stop_when_it_exits(project):
    shop = project()
    ended = shop.celeriac("up", "--", sys.executable, "-c", ADD, within=60)
    assert (ended.returncode, ended.stdout) == (0, "sum 5\n"), ended.stderr
    log = (shop.folder / ".celeriac" / "up.log").read_text()
    assert "ready: 2 running" in log
    assert "stopped cleanly" in log
    assert not (shop.folder / ".celeriac" / "up.json").exists()


@pytest.mark.full
def test_up_exits_with_the_exit_code_of_the_command(project):
    shop = project()
    assert shop.celeriac("up", "--", sys.executable, "-c", "raise SystemExit(7)", within=60).returncode == 7


def test_missing_command_is_a_coded_error(project):
    ended = project().celeriac("up", "--", "no-such-program", within=60)
    assert ended.returncode == 2
    assert 'UP-016 "no-such-program" cannot be run: No such file or directory' in ended.stderr


@pytest.mark.full
def test_a_stop_ends_the_command_first(project, eventually):
    shop = project(plan=PLAN)
    waits = "import pathlib, time; pathlib.Path('began').touch(); time.sleep(600)"
    up = shop.start_celeriac("up", "--", sys.executable, "-c", waits)
    eventually((shop.folder / "began").exists, within=60)
    family = [process.pid for process in up.family()]
    up.signal(signal.SIGTERM)
    assert up.wait(within=60) == 128 + signal.SIGTERM
    assert not any(psutil.pid_exists(pid) for pid in family)


@pytest.mark.full
def test_command_is_not_run_if_a_worker_cannot_start(project):
    shop = project(tasks="import no_such_module\n")
    ended = shop.celeriac("up", "--", sys.executable, "-c", "open('ran', 'w')", within=60)
    assert ended.returncode == 1
    assert ended.stderr.startswith(
        "UP-017 the command was not run, because these processes did not become ready: web-1"
    )
    assert "No module named 'no_such_module'" in ended.stderr
    assert "No module named 'no_such_module'" in (shop.folder / ".celeriac" / "up.log").read_text()
    assert not (shop.folder / "ran").exists()


@pytest.mark.full
def test_port_in_use_is_reported_with_a_fix(project):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        shop = project(plan=f'{PLAN}\n[metrics]\naddress = "{address}"\n')
        ended = shop.celeriac("up", "--", "true", within=60)
    assert ended.returncode == 1
    assert f"METRICS-001 the metrics server cannot listen at {address}" in ended.stderr
    assert "fix: stop the process that is using this port, or choose another address" in ended.stderr


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="only root is refused")
def test_pickle_as_root_is_refused_once(project):
    shop = project(plan=PLAN + '\n[celery]\naccept_content = ["json", "pickle"]\n')
    up = shop.start("celeriac", "up")
    up.wait_for_log("web-1 cannot start, and is not retried")
    up.wait_for_log('accept_content = ["json"]')
    assert up.stop() == 0
    assert up.log.count("APP-036") == 1
    ended = shop.celeriac("up", "--", "true", within=60)
    assert ended.stderr.startswith(
        "UP-017 the command was not run, because these processes did not become ready: web-1"
    )


@pytest.mark.parametrize("broker", ["sqlite", "rabbitmq"])
@pytest.mark.full
def test_standalone_worker_warns_when_no_recorder_is_running(project, broker, eventually, request):
    url = (
        f'broker = "{request.getfixturevalue("rabbitmq_server").new_vhost()}"\n' if broker != "sqlite" else ""
    )
    shop = project(plan=PLAN.replace("[queues", f"{url}\n[queues", 1) + "[records]\n")
    alone = shop.start_celeriac("worker", "web")
    assert "celeriac recorder" in alone.wait_for_log("no recorder runs")
    shop.start_celeriac("recorder")

    def is_read() -> bool:
        told = json.loads(shop.celeriac("queues", "--json", within=60).stdout)
        return next(it["consumers"] for it in told["queues"] if it["name"] == "celeriac.dead") == 1

    eventually(is_read, within=60)
    other = shop.start_celeriac("worker", "web", "--replica", "2")
    other.wait_for_log("web-2@")
    other.wait_for_log("ready.")
    assert other.stop() == 0
    assert "no recorder" not in other.log
