"""A failure in an inner chord's header fails the outer chord, and a replay completes both."""

PLAN = """
[celeriac]
imports = ["shop_tasks"]

[queues.default]

[pools.web]
queues = ["default"]
executor = "threads"
concurrency = 2
"""

TASKS = """
from pathlib import Path
from celery import shared_task

@shared_task
def one(*_):
    return 1

@shared_task
def flaky(*_):
    return int(Path("fixed").read_text())

@shared_task
def total(values):
    return sum(total(value) if isinstance(value, list) else value for value in values)

@shared_task
def errback(name):
    with open("errbacks", "a") as file:
        print(name, file=file)
"""

SCENARIO = """
import subprocess, time
import celeriac
app = celeriac.create_app()
from celery import chord, group
from shop_tasks import *

def inner():
    return chord([one.si(), flaky.si()], total.s())

parts = {
    "chord": inner(),
    "chain ending in a chord": one.si() | inner(),
    "chain continuing after a chord": one.si() | inner() | one.si(),
    "chain as the body": chord([one.si(), flaky.si()], total.s() | one.si()),
    "three levels": chord([one.si(), inner()], total.s()),
    "group as the body": chord([one.si(), flaky.si()], group(total.s(), one.si())),
    "group with a chain as the body": chord([one.si(), flaky.si()], group(total.s() | one.si(), one.si())),
    "chain ending in a group as the body": chord([one.si(), flaky.si()], total.s() | group(one.si(), one.si())),
    "chain ending in a group": flaky.si() | group(one.si(), one.si()),
}
results = {
    name: chord([one.si(), part], total.s()).on_error(errback.si(name))() for name, part in parts.items()
}

def wait_until(condition):
    deadline = time.monotonic() + 40
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.05)

def errbacks():
    return sorted(Path("errbacks").read_text().splitlines()) if Path("errbacks").exists() else []

def states():
    return {name: app.AsyncResult(result.id).state for name, result in results.items()}

wait_until(lambda: set(errbacks()) == set(parts) and set(states().values()) == {"FAILURE"})
assert set(states().values()) == {"FAILURE"}, states()
assert set(errbacks()) == set(parts), errbacks()
assert errbacks().count("chord") == 1, errbacks()

Path("fixed").write_text("10")

def replay():
    subprocess.run(["celeriac", "dead", "replay", "--all", "--yes", "--anyway"], check=False)
    time.sleep(0.5)
    return set(states().values()) == {"SUCCESS"}

wait_until(replay)
print([app.AsyncResult(result.id).result for result in results.values()])
"""


def test_inner_failure_fails_the_outer_chord_until_it_is_replayed(project):
    shop = project(plan=PLAN, tasks=TASKS)
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("ready")

    done = shop.run("python", "-c", SCENARIO, within=110)
    assert done.stdout.splitlines()[-1:] == ["[12, 12, 2, 2, 13, 13, 3, 3, 3]"], done.stderr + worker.log
