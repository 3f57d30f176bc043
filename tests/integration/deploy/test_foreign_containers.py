"""Workers and commands in a container that Celeriac has not rendered."""

import sys

import psutil
import pytest

from support.pods import require_namespaces

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
concurrency = 1
grace = "1d"
"""
TASKS = """\
import subprocess, time

import celeriac

@celeriac.task(name="abandon")
def abandon():
    return subprocess.run("sleep 3600 & exit 7", shell=True).returncode

@celeriac.task(name="linger", acks_late=False)
def linger():
    print("lingering")
    time.sleep(3600)
"""


@pytest.fixture
def shop(project):
    return project(plan=PLAN, tasks=TASKS)


def test_process_1_reaps_orphans_and_leaves_exit_codes_to_tasks(shop, eventually):
    require_namespaces()
    container = shop.start("unshare", "--pid", "--mount-proc", "--kill-child", "celeriac", "worker", "web")
    container.wait_for_log(" ready.")
    assert shop.celeriac("send", "abandon", "--wait").stdout == "7\n"
    [first] = psutil.Process(container.pid).children()
    [orphan] = eventually(lambda: [child for child in first.children() if child.name() == "sleep"])
    orphan.kill()
    eventually(lambda: not psutil.pid_exists(orphan.pid))
    first.terminate()
    assert container.wait() == 0
    assert "Warm shutdown" in container.log


def test_probe_and_drain_find_a_worker_that_cannot_write_to_its_project(
    shop, redis_server, tmp_path_factory, eventually
):
    # Unlike permissions, a file in the directory's place stops root too.
    shop.write(".celeriac/workers", "")
    redis_server.flush()
    shop.environ.update(CELERY_BROKER_URL=redis_server.url, TMPDIR=str(tmp_path_factory.mktemp("temporary")))
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log(" ready.")
    eventually(lambda: shop.run("celeriac", "probe", "--ready").returncode == 0)
    drained = shop.celeriac("drain")
    assert drained.returncode == 0, drained.stderr
    assert worker.wait() == 0
    assert shop.run("celeriac", "probe").returncode == 1


@pytest.mark.full(except_for=["celeriac"])
@pytest.mark.parametrize("program", ["celeriac", "celery"])
def test_task_that_the_platform_would_kill_becomes_a_dead_letter(shop, program, eventually):
    shop.environ["CELERIAC_KILL_TIMEOUT"] = "1s"
    shop.write("main.py", "import celeriac\napp = celeriac.create_app()\n")
    arguments = {"celeriac": "worker web", "celery": "-A main worker -c 1"}[program]
    worker = shop.start(program, *arguments.split())
    shop.celeriac("send", "linger")
    worker.wait_for_log("lingering")
    assert worker.stop() == 0
    eventually(lambda: "linger" in shop.celeriac("dead", "list").stdout, within=60)


@pytest.mark.full
def test_command_that_loads_no_app_finds_the_credential_provider(shop, postgres_url):
    shop.write("vault.py", "class Login:\n    def get_credentials(self):\n        return ('rotated',)\n")
    shop.environ.update(CELERY_BROKER_URL=f"{postgres_url}?credential_provider=vault.Login", PYTHONPATH="")
    done = shop.celeriac("queues", anew=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "cannot be imported" not in done.stdout + done.stderr


@pytest.mark.parametrize("variable", ["CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"])
def test_sender_without_the_redis_package_names_the_extra(shop, redis_server, variable):
    shop.environ[variable] = redis_server.url
    program = "import sys; sys.modules['redis'] = None; import shop_tasks; shop_tasks.linger.delay()"
    assert "[redis]" in shop.run(sys.executable, "-c", program).stderr
