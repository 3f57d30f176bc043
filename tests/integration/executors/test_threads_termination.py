"""Terminating a task on `threads`, which cannot kill a thread."""

from celeriac import create_app, read_plan
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]

[queues.default]

[pools.main]
queues = ["default"]
executor = "threads"
concurrency = 1
prefetch = 2
"""

TASKS = """\
import logging, time
from pathlib import Path
from celery import shared_task

logging.getLogger("celery.worker.strategy").setLevel("INFO")

@shared_task(name="shop.hold")
def hold(name):
    Path(name).touch()
    while not Path("return").exists():
        time.sleep(0.05)
"""


def test_task_that_is_terminated_while_it_waits_for_a_thread_is_revoked(project):
    shop = project(plan=PLAN, tasks=TASKS)
    worker = shop.start_celeriac("worker", "main")
    worker.wait_for_log("ready.")
    app = create_app(read_plan(shop.folder / "celeriac.toml"))
    app.send_task("shop.hold", ("first",))
    eventually((shop.folder / "first").exists)
    task_id = app.send_task("shop.hold", ("second",)).id
    worker.wait_for_log(f"[{task_id}] received")
    app.control.revoke(task_id, terminate=True)
    worker.wait_for_log(f"Terminating {task_id}")
    shop.write("return", "")
    eventually(lambda: app.AsyncResult(task_id).state == "REVOKED")
    eventually(lambda: list((app.control.inspect().active() or {}).values()) == [[]])
    assert not (shop.folder / "second").exists()
    assert worker.stop() == 0
    with app.connection_for_write() as connection:
        assert connection.default_channel.queue_purge("default") == 0
