"""Finding, cancelling and discarding one customer's tasks from the command line, with real workers."""

import json
import sqlite3
import sys
from contextlib import closing

import pytest

PLAN = """\
[celeriac]
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 3
[tasks."shop.sync"]
key = "customer"
[records]
"""
TASKS = """\
import time

from celery import shared_task

@shared_task(name="shop.sync")
def sync(customer, mode):
    while mode == "hang":
        time.sleep(0.05)
    assert mode != "fail"
"""
SEND = """\
from celeriac.app import create_app
from celeriac.plan import read_plan
from pathlib import Path

app = create_app(read_plan(Path()))
import shop_tasks

for name in ("ann", "bob"):
    for mode in ("pass", "fail", "hang", "later"):
        countdown = 3600 if mode == "later" else None
        shop_tasks.sync.apply_async([f"{name}@example.org", mode], task_id=f"{name}-{mode}", countdown=countdown)
    # This sender does not know the policy.
    app.send_task("shop.sync", [f"{name}@example.org", "pass"], task_id=f"{name}-stock", headers={"celeriac-key": None})
"""


@pytest.mark.parametrize("executor", ["prefork", "processes"])
@pytest.mark.full(except_for=["prefork"])
def test_one_customers_tasks_are_found_and_removed(project, eventually, executor):
    shop = project(plan=PLAN.format(executor=executor), tasks=TASKS)
    shop.start_celeriac("up").wait_for_log("ready:")
    assert shop.run(sys.executable, "-c", SEND).returncode == 0

    def states(name):
        done = shop.celeriac("runs", "--key", f"{name}@example.org", "--json")
        assert (done.returncode, done.stderr) == (0, "")
        return {task["task_id"].removeprefix(f"{name}-"): task["state"] for task in json.loads(done.stdout)}

    before = {
        "pass": "succeeded",
        "stock": "succeeded",
        "fail": "dead",
        "hang": "running",
        "later": "scheduled",
    }
    eventually(lambda: states("bob") == before, within=60.0)
    with closing(sqlite3.connect(shop.folder / ".celeriac/records.db")) as db:
        assert "ann@" not in "".join(
            line for line in db.iterdump() if not line.startswith('INSERT INTO "letters"')
        )
    assert (
        "Cancelled 2 tasks"
        in shop.celeriac("cancel", "--key", "ann@example.org", "--running", "--yes").stdout
    )
    assert shop.celeriac("dead", "discard", "--key", "ann@example.org", "--yes").returncode == 0
    after = before | {"fail": "failed", "hang": "revoked", "later": "revoked"}
    eventually(lambda: states("ann") == after, within=60.0)
    assert states("bob") == before
    assert (
        "Cancelled 2 tasks"
        in shop.celeriac("cancel", "--key", "bob@example.org", "--running", "--yes").stdout
    )
