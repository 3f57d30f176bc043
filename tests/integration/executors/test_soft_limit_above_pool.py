"""A task's own soft time limit is narrower than its pool's hard one, and therefore wins."""

import sys

import pytest

pytestmark = pytest.mark.slow

PLAN = """
[celeriac]
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
concurrency = 1
executor = "{executor}"
time_limit = "1s"
"""
TASKS = """
import time
import celeriac
from celery.exceptions import SoftTimeLimitExceeded

@celeriac.task(soft_time_limit=3)
def export():
    try:
        time.sleep(100)
    except SoftTimeLimitExceeded:
        return "cleaned up"
"""
SEND = "import shop_tasks; print(shop_tasks.export.delay().get(timeout=50))"


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
def test_task_reaches_its_soft_limit_and_has_time_to_clean_up(project, executor):
    shop = project(plan=PLAN.format(executor=executor), tasks=TASKS)
    shop.start_celeriac("worker", "web").wait_for_log("ready.")

    assert shop.run(sys.executable, "-c", SEND).stdout == "cleaned up\n"
