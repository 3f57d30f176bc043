"""`celeriac why --live` shows the progress, log and stack of a running task."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from support.project import Project
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 2
"""
TASKS = """\
import logging
import time
from pathlib import Path
from celery import shared_task

@shared_task(name="shop.count", bind=True)
def count(self):
    self.update_state(state="PROGRESS", meta={"current": 3, "total": 10, "file": "a.csv"})
    logging.getLogger("shop").warning("row 3 has no price, see redis://u:pass-word@host/0")
    wait_for_more()

def wait_for_more():
    while not Path("go").exists():
        time.sleep(0.05)  # here it is
"""


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["prefork", "processes", "threads"])
def test_why_shows_the_progress_log_and_stack_of_a_running_task(
    project: Callable[..., Project], executor: str
) -> None:
    shop = project(plan=PLAN.format(executor=executor), tasks=TASKS)
    shop.start_celeriac("worker", "web")
    task_id = json.loads(shop.celeriac("send", "shop.count", "--json").stdout)["task_id"]
    eventually(lambda: "progress" in shop.celeriac("why", task_id).stdout)

    def while_it_sleeps() -> dict[str, Any]:
        """The task can be at another line, and a busy worker can reply too late."""
        told = json.loads(shop.celeriac("why", task_id, "--live", "--json").stdout)
        stack = (told.get("live") or {}).get("stack") or ""
        assert stack.endswith("in wait_for_more\n    time.sleep(0.05)  # here it is\n"), told
        return told

    told = eventually(while_it_sleeps)
    assert told["verdict"] == "running"
    assert told["progress"] == {"said": "3 of 10, file a.csv", "done": 3.0, "of": 10.0}
    assert "trace_task" not in told["live"]["stack"]
    (line,) = told["live"]["lines"]
    assert (line["level"], line["said"]) == ("WARNING", "row 3 has no price, see redis://u:***@host/0")
    # The process that was asked goes on with its task.
    (shop.folder / "go").touch()
    eventually(lambda: "succeeded" in shop.celeriac("why", task_id).stdout)
    eventually(lambda: shop.celeriac("why", task_id, "--live").stdout.endswith("cannot report its stack.\n"))
