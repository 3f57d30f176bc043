"""An operator follows a resumable task, and replays it from different points."""

import json
from contextlib import contextmanager

import pytest
from msgspec.structs import replace
from starlette.testclient import TestClient

from applications.console import relax_timeouts, serving, standalone_console
from celeriac import create_app
from celeriac.plan import read_plan
from faults.kills import lines
from support.browser import running_browser
from support.waiting import eventually

JSON = {"Accept": "application/json"}
PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]

[queues.default]

[pools.web]
queues = ["default"]
executor = "threads"
concurrency = 2

[tasks."shop.load"]
stall_after = "1s"

[records]
"""
TASKS = """
import time
from pathlib import Path
import celeriac
from celery import shared_task

def note(text):
    with open("ran", "a") as file:
        file.write(text + "\\n")

@shared_task(name="shop.load")
def load():
    celeriac.step("download", note, "download")
    celeriac.step("unpack", note, "unpack")
    read = lambda after: range(0 if after is None else int(after[-1]) + 1, 4)
    def handle(item):
        if item == 1 and not Path("go").exists():
            time.sleep(1)  # The cursor is stored once a second.
        while item == 2 and not Path("go").exists():
            time.sleep(0.05)
        if item == 2 and not Path("fixed").exists():
            note("failed")
            raise ValueError("bad order")
    celeriac.for_each("orders", read, handle, key=lambda item: f"order-{item}", total=4)
    celeriac.sleep("settle", "1h")

@shared_task(name="shop.approve")
async def approve():
    async with celeriac.on_cancel("undo", note, "undone"):
        for turn in range(3):
            await celeriac.astep(f"note-{turn}", note, repr(await celeriac.areceive("approval", key=7)))
"""


@contextmanager
def open_console(shop):
    plan = replace(read_plan(shop.folder / "celeriac.toml"), imports=())
    with create_app(plan) as app:
        console = standalone_console(plan, app)
        try:
            yield TestClient(console, base_url="http://127.0.0.1", client=("127.0.0.1", 1))
        finally:
            console.state.site.close()


@pytest.mark.full
def test_steps_are_shown_and_a_dead_task_is_replayed_from_any_of_them(project, monkeypatch):
    relax_timeouts(monkeypatch)
    shop = project(plan=PLAN, tasks=TASKS)
    shop.start_celeriac("worker", "web")
    task_id = shop.celeriac("send", "shop.load").stdout.split()[0]

    def why(verdict, text):
        found = json.loads(shop.celeriac("why", task_id, "--json").stdout)
        assert found["verdict"] == verdict
        assert text in found["sentence"]
        return found

    def wait_for_death(*ran):
        expected.extend([*ran, "failed"])
        eventually(lambda: lines(shop, "ran") == expected)
        eventually(lambda: json.loads(shop.celeriac("dead", "list", "--json").stdout))
        eventually(lambda: why("dead", 'It stopped in the step "orders", and a replay continues from there.'))

    eventually(
        lambda: why("running", 'It has stalled in the step "orders"')["checkpoints"]["steps"][-1]["done"] == 2
    )
    table = [line.split() for line in shop.celeriac("why", task_id).stdout.splitlines()]
    assert ["download", "done"] in [row[:2] for row in table]
    assert ["orders", "2", "of", "4", "(50%)", "'order-1'"] in [[*row[:5], row[-1]] for row in table if row]

    expected = []
    shop.write("go", "")
    wait_for_death("download", "unpack")
    for options, problem in [
        (("--from-step", "unpak"), "unpack"),
        (("--from-step", ""), "name is empty"),
        (("--from-step", "unpack", "--from-start"), "choose one"),
    ]:
        refused = shop.celeriac("dead", "replay", task_id, *options)
        assert refused.returncode != 0
        assert problem in refused.stdout + refused.stderr
    for options, ran in [
        (("--from-step", "unpack"), ["unpack"]),
        (("--from-start",), ["download", "unpack"]),
    ]:
        assert shop.celeriac("dead", "replay", task_id, *options).returncode == 0
        wait_for_death(*ran)

    with open_console(shop) as console:
        page = console.get(f"/tasks/{task_id}").text
        assert "2 of 4 (50%)" in page
        assert ">unpack</option>" in page
        # The plan hides arguments, and a cursor can contain them.
        assert "order-1" not in page + console.get(f"/tasks/{task_id}", headers=JSON).text
        assert "order-1" in console.get(f"/tasks/{task_id}?reveal=true").text
        for body, ran in [
            ({"from_step": "unpack"}, ["unpack"]),
            ({"from_start": True}, ["download", "unpack"]),
        ]:
            answer = console.post(f"/tasks/{task_id}/replay", json=body)
            assert answer.status_code == 200, answer.text
            wait_for_death(*ran)

    shop.write("fixed", "")
    assert shop.celeriac("dead", "replay", task_id).returncode == 0
    asleep = eventually(lambda: why("delayed", 'is sleeping in the step "settle" until'))
    assert not asleep["is_stalled"]
    assert lines(shop, "ran") == expected


@pytest.mark.full
def test_a_waiting_task_gets_values_from_the_command_and_the_console_and_compensates(project, monkeypatch):
    relax_timeouts(monkeypatch)
    shop = project(plan=PLAN, tasks=TASKS)
    shop.start_celeriac("worker", "web")
    task_id = shop.celeriac("send", "shop.approve").stdout.split()[0]

    def wait_for_question(*ran):
        eventually(lambda: lines(shop, "ran") == list(ran))
        eventually(lambda: "tell approval --key 7 --value JSON" in shop.celeriac("why", task_id).stdout)

    wait_for_question()
    assert "APP-091" in shop.celeriac("tell", "approval", "--key", "7", "--value", "{ok: 1}").stderr
    assert shop.celeriac("tell", "approval", "--key", "7", "--value", '{"ok": 1}').stdout == "1 task sent.\n"
    wait_for_question("{'ok': 1}")
    with open_console(shop) as console:
        assert "Send event" in console.get(f"/tasks/{task_id}").text
        assert "CONSOLE-060" in console.post(f"/tasks/{task_id}/tell", json={"event": "paid"}).text
        assert console.post(f"/tasks/{task_id}/tell", json={"value": [True]}).status_code == 200
    wait_for_question("{'ok': 1}", "[True]")
    assert "runs its cleanup" in shop.celeriac("cancel", task_id).stdout
    eventually(lambda: json.loads(shop.celeriac("why", task_id, "--json").stdout)["verdict"] == "revoked")
    assert lines(shop, "ran") == ["{'ok': 1}", "[True]", "undone"]


@pytest.mark.full
def test_an_event_is_sent_from_a_browser(project, monkeypatch):
    relax_timeouts(monkeypatch)
    shop = project(plan=PLAN, tasks=TASKS)
    shop.start_celeriac("worker", "web")
    task_id = shop.celeriac("send", "shop.approve").stdout.split()[0]
    with open_console(shop) as console:
        eventually(lambda: "Send event" in console.get(f"/tasks/{task_id}").text)
    plan = replace(read_plan(shop.folder / "celeriac.toml"), imports=())
    with serving(standalone_console(plan, create_app(plan))) as url, running_browser() as browser:
        browser.forgive("/tell")
        for value in ("{ok: 1}", '{"ok": 1}'):
            page = browser.open(f"{url}/tasks/{task_id}")
            page.get_by_text("Send event").first.click()
            page.fill("input[name=value]:visible", value)
            with page.expect_navigation():
                page.press("input[name=value]:visible", "Enter")
            assert ("APP-091" if value == "{ok: 1}" else "was reported") in page.text_content("body")
    eventually(lambda: lines(shop, "ran") == ["{'ok': 1}"])


def test_check_refuses_steps_if_only_one_host_would_have_the_checkpoints(project):
    broker = 'name = "shop"\nbroker = "amqp://127.0.0.1:1//"'
    shop = project(
        plan=PLAN.replace('name = "shop"', broker), tasks=TASKS, environ={"CELERIAC_COORDINATION": ""}
    )
    assert "PLAN-860 the policies or steps of shop.approve" in shop.celeriac("check").stderr
    shop.write("celeriac.toml", PLAN)
    assert "PLAN-860" not in shop.celeriac("check").stderr
