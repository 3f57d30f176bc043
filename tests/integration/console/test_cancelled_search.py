"""A task that is cancelled before any worker has received it can be found by its arguments."""

import json

from support.waiting import eventually

PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
[records]
arguments = "full"
"""
TASKS = """
import celeriac

@celeriac.task(name="shop.remind")
def remind(customer):
    pass
"""
SEND = """
import celeriac
app = celeriac.create_app()
print(app.send_task("shop.remind", ["zoe"], countdown=3600).id)
"""


def test_cancelled_scheduled_task_is_found_by_its_arguments(project):
    shop = project(plan=PLAN, tasks=TASKS)
    shop.start_celeriac("up").wait_for_log("ready: ")
    task_id = shop.run("python", "-c", SEND).stdout.strip()
    cancelled = shop.celeriac("cancel", task_id, "--yes")
    assert cancelled.returncode == 0, cancelled.stderr

    found = eventually(lambda: json.loads(shop.celeriac("runs", "--text", "zoe", "--json").stdout), every=1)
    assert task_id in str(found)
