"""A pool's time limits apply to tasks that have none of their own, on every executor that accepts them."""

import json
import sys

import pytest

PLAN = """\
[celeriac]
imports = ["shop_tasks"]
[queues.default]
[pools.web]
queues = ["default"]
executor = "{executor}"
concurrency = 1
{limit} = "1s"
"""
TASKS = """\
import asyncio
import time

import celeriac

if {is_async}:
    async def pause(seconds):
        await asyncio.sleep(seconds)
else:
    def pause(seconds):
        time.sleep(seconds)

celeriac.task(name="unlimited")(pause)
celeriac.task(name="generous", time_limit=120, soft_time_limit=100)(pause)
"""
SEND = """\
import json

import celeriac

app = celeriac.create_app()
sent = [app.send_task("unlimited", [50]), app.send_task("generous", [2])]
print(json.dumps([type(each.get(timeout=100, propagate=False)).__name__ for each in sent]))
"""


@pytest.mark.parametrize(
    ("executor", "limit", "error"),
    [
        *(
            (name, "time_limit", "TimeLimitExceeded")
            for name in ("asyncio", "gevent", "prefork", "processes")
        ),
        *((name, "soft_time_limit", "SoftTimeLimitExceeded") for name in ("asyncio", "prefork", "processes")),
    ],
)
@pytest.mark.full
def test_pool_limit_stops_only_tasks_without_their_own(executor, limit, error, project):
    shop = project(
        plan=PLAN.format(executor=executor, limit=limit), tasks=TASKS.format(is_async=executor == "asyncio")
    )
    shop.start_celeriac("worker", "web").wait_for_log("ready.", within=60)
    shop.write("send.py", SEND)
    sent = shop.run(sys.executable, "send.py")
    assert json.loads(sent.stdout or "null") == [error, "NoneType"], sent.stderr


SEND_ONE = """\
import sys

import celeriac

celeriac.create_app()
from shop_tasks import unlimited

print(repr(unlimited.delay(int(sys.argv[1])).get(timeout=100, propagate=False)))
"""


SETTINGS = {
    "longer": ("task_time_limit = 1", 'time_limit = "90s"', 3, "None"),
    "shorter": ("task_time_limit = 90", 'time_limit = "1s"', 50, "TimeLimitExceeded"),
    "soft_longer": ("task_soft_time_limit = 1", 'soft_time_limit = "90s"', 3, "None"),
    "soft_shorter": ("task_soft_time_limit = 90", 'soft_time_limit = "1s"', 50, "'interrupted'"),
    "none": ("task_time_limit = 1", "", 50, "TimeLimitExceeded"),
}


@pytest.mark.slow
@pytest.mark.full(except_for=["longer-processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork"])
@pytest.mark.parametrize("case", SETTINGS)
def test_limit_of_the_pool_replaces_that_of_the_app(project, executor, case):
    of_app, of_pool, duration_s, outcome = SETTINGS[case]
    plan = PLAN.replace('{limit} = "1s"', of_pool).format(executor=executor) + f"[celery]\n{of_app}\n"
    shop = project(plan=plan, tasks=ITEM_TASKS)
    shop.start_celeriac("worker", "web").wait_for_log("ready.", within=60)
    sent = shop.run(sys.executable, str(shop.write("send.py", SEND_ONE)), str(duration_s))
    assert sent.stdout.startswith(outcome), sent.stderr


ITEM_PLAN = """\
[tasks]
soft = { soft_time_limit = "1s" }
hard = { time_limit = "1s" }
"""
ITEM_TASKS = """\
import time

from celery.exceptions import SoftTimeLimitExceeded

import celeriac

def pause(seconds):
    try:
        time.sleep(seconds)
    except SoftTimeLimitExceeded:
        return "interrupted"

soft, hard, unlimited = (celeriac.task(name=name)(pause) for name in ("soft", "hard", "unlimited"))
"""
SEND_MAPS = """\
import json

import celeriac

app = celeriac.create_app()
from shop_tasks import hard, soft, unlimited

maps = [soft.map([20, 20]), hard.map([40]), unlimited.map([1.2])]
sent = [each.apply_async(time_limit=90) for each in maps]
print(json.dumps([repr(each.get(timeout=100, propagate=False)) for each in sent]))
"""


@pytest.mark.full
@pytest.mark.slow
def test_each_item_of_a_map_has_the_time_limits_of_its_policy(project):
    plan = PLAN.format(executor="processes", limit="time_limit") + ITEM_PLAN
    shop = project(plan=plan, tasks=ITEM_TASKS)
    shop.start_celeriac("worker", "web").wait_for_log("ready.", within=60)
    sent = shop.run(sys.executable, str(shop.write("send.py", SEND_MAPS)))
    soft, hard, unlimited = json.loads(sent.stdout or "null")
    assert (soft, unlimited) == ("['interrupted', 'interrupted']", "[None]")
    assert hard.startswith("TimeLimitExceeded")
