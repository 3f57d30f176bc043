"""What a process does when its container is limited or stopped, and what the commands around it report."""

from __future__ import annotations

import urllib.request

import pytest

from servers.project import PLAN, TASKS
from servers.redis_server import free_port
from servers.waiting import eventually

SPOOLING = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[queues.mail]
max_length = 1
when_full = "spool"
[pools.web]
queues = ["default"]
concurrency = 1
[pools.mail]
queues = ["mail"]
replicas = 0
[tasks."shop.add"]
queue = "mail"
[sending.spool]
"""
#: Only the last attempt can publish, because the background one is an hour away.
FILLING = (
    TASKS
    + """
from celeriac.publish import draining
draining._POLL_INTERVAL_S = 3600

@shared_task(name="shop.fill")
def fill():
    for number in range(4):
        add.delay(number, 0)
"""
)
SEND = """\
import celeriac, shop_tasks
app = celeriac.create_app("celeriac.toml")
shop_tasks.fill()
with app.connection_for_write() as connection:
    connection.default_channel.queue_purge("mail")
"""


def test_sender_drains_its_spool_at_exit_and_reports_the_rest(project):
    shop = project(plan=SPOOLING, tasks=FILLING)
    done = shop.run("python", "-c", SEND)
    assert done.returncode == 0, done.stderr
    assert "spool.db: 2;" in done.stderr


def test_worker_drains_the_spool_of_its_tasks_and_reports_the_rest(project):
    shop = project(plan=SPOOLING, tasks=FILLING)
    worker = shop.start_celeriac("worker", "web")
    assert shop.celeriac("send", "shop.fill", "--wait", "60").returncode == 0
    shop.write("celeriac.toml", SPOOLING.replace("[sending.spool]", "").replace('"spool"', '"reject"'))
    purged = shop.celeriac("purge", "mail", "--yes")
    assert purged.returncode == 0, purged.stderr
    assert worker.stop() == 0
    assert "spool.db: 2;" in worker.log


def test_worker_exits_on_sigterm_even_if_the_importing_app_catches_everything(project):
    tasks = (
        "import time\nprint('importing')\nwhile True:\n  try: time.sleep(1)\n  except BaseException: pass\n"
    )
    worker = project(plan=PLAN, tasks=tasks).start_celeriac("worker", "web")
    worker.wait_for_log("importing")
    assert worker.stop() == 0


@pytest.mark.full(except_for=["limit"])
@pytest.mark.parametrize(
    ("code", "slots"),
    [("", 3), ("import celery\ncelery.current_app.conf.worker_concurrency = 1\n", 1)],
    ids=["limit", "app"],
)
def test_concurrency_follows_the_cpu_limit_unless_the_app_sets_it(project, code, slots):
    shop = project(
        plan=PLAN.replace('executor = "solo"', 'resources = { cpu = "2500m" }'), tasks=TASKS + code
    )
    shop.start_celeriac("worker", "web").wait_for_log("ready.")
    eventually(lambda: f"of {slots} slot" in shop.run("celeriac", "probe").stdout, within=60)


def test_check_reports_a_time_limit_in_code_that_outlasts_the_stop_timeout(project):
    plan = PLAN.replace('executor = "solo"', "")
    shop = project(plan=plan, tasks=TASKS.replace('name="shop.add"', 'name="shop.add", time_limit=1200'))
    done = shop.celeriac("check")
    assert "PLAN-255" in done.stdout + done.stderr
    shop.write("celeriac.toml", f'{plan}grace = "20m"\n')
    done = shop.celeriac("check")
    assert "PLAN-255" not in done.stdout + done.stderr


def test_unreachable_state_database_fails_the_helm_test_and_shows_in_the_metrics(project):
    port = free_port()
    shop = project(plan=f'{PLAN}[metrics]\naddress = "127.0.0.1:{port}"\n', tasks=TASKS)
    assert shop.celeriac("queues", "--strict").returncode == 0
    shop.environ["CELERIAC_STATE"] = f"postgresql://shop@127.0.0.1:{free_port()}/shop"
    assert [shop.celeriac("queues", *options).returncode for options in ((), ("--strict",))] == [0, 1]
    shop.start_celeriac("metrics").wait_for_log(str(port))
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as reply:
        assert 'celeriac_store_up{store="dead letters"} 0' in reply.read().decode()
