"""Listing, replaying and cancelling workflows that a real worker runs."""

import sys

import httpx
import pytest

from applications.console import BEARER, start_console
from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
[queues.default]
[queues.idle]
[pools.web]
queues = ["default"]
executor = "threads"
concurrency = 4
mingle = false
[pools.none]
queues = ["idle"]
replicas = 0
[records]
"""
TASKS = """\
import time
from pathlib import Path
from celery import chord, group
import celeriac

@celeriac.task(name="note")
def note(text):
    with open("ran.txt", "a") as file:
        file.write(f"{text}\\n")

@celeriac.task(name="flaky")
def flaky():
    if not Path("fixed").exists():
        raise ValueError("broken")
    time.sleep(0.5)

@celeriac.task(name="hold")
def hold():
    note.apply_async(["bystander"], queue="idle", task_id="bystander")
    while not Path("released").exists():
        time.sleep(0.05)

@celeriac.task(name="parent")
def parent():
    celeriac.call("children", chord([flaky.si(), note.si("child")], note.si("children")))
    note("parent")

@celeriac.task(name="start")
def start():
    flaky.apply_async(task_id="plain")
    chord([flaky.si(), flaky.si(), note.si("header")], note.si("body")).delay()
    (flaky.si() | note.si("other") | hold.si()).delay()
    parent.delay()

@celeriac.task(name="waiter")
def waiter():
    celeriac.call("children", group(idle("j"), idle("k")))

def idle(text):
    return note.si(text).set(queue="idle")
"""


@pytest.fixture
def shop(project, request):
    plan = PLAN
    if getattr(request, "param", None) == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        plan = PLAN.replace(
            "[queues.default]", f'broker = "{server.url}"\nresults = "{server.url}"\n[queues.default]'
        )
    shop = project(plan=plan, tasks=TASKS)
    shop.start_celeriac("recorder")
    shop.start_celeriac("worker", "web")
    headers = {"accept": "application/json", **BEARER}
    with httpx.Client(base_url=start_console(shop), headers=headers, timeout=60) as shop.client:
        # The recorder misses events until it has subscribed.
        eventually(
            lambda: (
                shop.client.post("/send", json={"task": "note", "args": ["ping"]})
                and get(shop, "/tasks?state=succeeded").get("count")
            ),
            every=0.5,
        )
        yield shop


def get(shop, path):
    return shop.client.get(path).json()


def wait_for_workflows(shop, expected):
    def read():
        lines = get(shop, "/workflows").get("workflows", ())
        assert sorted((it["name"], it["state"]) for it in lines) == sorted(expected.items())
        return lines

    return {line["name"]: line["id"] for line in eventually(read, every=0.3)}


def start_action(shop, member_id, verb):
    return shop.client.post(f"/workflows/{member_id}/{verb}", json={}).json()["at"]


def outcome(shop, path):
    state = eventually(lambda: (state := get(shop, path))["state"] != "running" and state, every=0.2)
    return state["state"], state["done"], state["total"], state["failed"]


def ran(shop):
    return sorted(line for line in (shop.folder / "ran.txt").read_text().split() if line != "ping")


def listed(shop, state):
    return [run["id"] for run in get(shop, f"/tasks?state={state}")["runs"]]


def test_replay_continues_one_workflow_and_leaves_the_others_of_its_root(shop):
    shop.client.post("/send", json={"task": "start"})
    eventually(lambda: len(listed(shop, "dead")) == 6, every=0.3)
    ids = wait_for_workflows(shop, {"flaky → note": "dead", "flaky → hold": "dead", "parent": "dead"})
    assert shop.client.post("/workflows/plain/replay", json={}).status_code == 404
    (shop.folder / "fixed").touch()
    for path in [start_action(shop, ids[name], "replay") for name in ("flaky → note", "parent")]:
        assert outcome(shop, path) == ("done", 2, 2, 0)
    eventually(lambda: ran(shop) == ["body", "child", "children", "header", "parent"])
    assert sorted(listed(shop, "dead")) == sorted(["plain", ids["flaky → hold"]])
    assert [entry["verb"] for entry in get(shop, "/audit")["entries"]].count("replay") == 2


@pytest.mark.full
@pytest.mark.parametrize("shop", ["sqlite", "redis"], indirect=True)
def test_cancel_reaches_queued_members_and_unsent_steps_but_no_other_task(shop):
    code = """\
from shop_tasks import *
(hold.si() | group(note.si("a"), note.si("b"), note.si("c")) | note.si("d")).delay()
chord([note.si("first") | idle("e"), idle("f") | note.si("g"), idle("h")], flaky.si()).delay()
group(parent.si().set(queue="idle"), idle("i")).delay()
waiter.delay()
"""
    assert shop.start(sys.executable, "-c", code).wait(within=60) == 0
    ids = wait_for_workflows(shop, {"hold → note": "running", "note → flaky": "waiting", "waiter": "waiting"})
    children = get(shop, f"/tasks/{ids['waiter']}")["children"]
    assert [child["task"] for child in children] == ["note", "note"]
    assert (
        children[1]["id"] in shop.client.get(f"/tasks/{ids['waiter']}", headers={"accept": "text/html"}).text
    )
    assert children[1]["id"] in shop.celeriac("why", ids["waiter"]).stdout
    assert outcome(shop, start_action(shop, ids["waiter"], "cancel")) == ("done", 1, 1, 0)
    assert outcome(shop, start_action(shop, ids["note → flaky"], "cancel")) == ("done", 3, 3, 0)
    # A thread cannot be interrupted, so `hold` goes on and sends its next steps.
    outcome(shop, start_action(shop, ids["hold → note"], "cancel"))
    (shop.folder / "released").touch()
    eventually(lambda: len(listed(shop, "revoked")) >= 9, every=0.3)
    assert ran(shop) == ["first"]
    assert len(listed(shop, "ready")) == 3
    assert "bystander" in listed(shop, "ready")
