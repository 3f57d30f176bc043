"""The console holds back a dead letter that has warnings, until a user chooses to replay it anyway."""

import json
import time

import pytest

from applications.console import keep, letter, press, record
from celeriac.console.pages.workflows import draw_workflow
from celeriac.control.actions import rerunning
from celeriac.control.listing.workflows import Node, Workflow
from celeriac.plan import Records
from celeriac.records import Description, EventDetail, PlannedStep, Run, RunEvent

JSON = {"accept": "application/json"}
WARNING = "Its failure called the errback shop.refund."


@pytest.fixture
def client(console):
    client = console(records=Records())
    errback = {"task": "shop.refund", "args": ["card-4242"], "kwargs": {}, "options": {}}
    body = json.dumps([[{}], {}, {"errbacks": [errback]}]).encode()
    keep(client.plan, letter(1, body=body), letter(2))
    return client


def states(client):
    letters = client.app.state.site.context.letters
    return [letters.find(f"letter-000{number}").state for number in (1, 2)]


def finished(client, path):
    client.app.state.site.context.operations.wait(path.rpartition("/")[2].partition("?")[0], 30)
    return client.get(path)


def test_the_page_of_a_task_asks_only_if_it_has_a_warning(client):
    assert "Replay…" not in client.get("/tasks/task-0002").text
    page = client.get("/tasks/task-0001").text
    assert WARNING in page
    assert WARNING in client.get("/tasks/task-0001/edit").text
    press(client, page, "Replay")
    assert states(client) == ["replayed", "waiting"]


def test_a_form_that_has_not_shown_the_warning_replays_nothing(client):
    refusal = client.post("/tasks/task-0001/replay", json={"args": "[1]"})
    assert (refusal.status_code, WARNING in refusal.text) == (400, True)
    assert states(client) == ["waiting", "waiting"]
    assert client.app.state.site.context.letters.find("letter-0001").edited_at is None


def test_the_api_replays_a_task_and_returns_its_warnings(client):
    [shown] = client.get("/tasks/task-0001", headers=JSON).json()["replay_warnings"]
    assert client.post("/tasks/task-0001/replay", json={"anyway": True}).json()["data"]["warnings"] == [shown]
    assert "4242" not in shown["sentence"]
    assert states(client) == ["replayed", "waiting"]


def test_the_api_counts_the_warned_tasks_of_a_bulk_replay(client):
    path = client.post("/tasks/replay", json={"all": True, "anyway": True}).json()["at"]
    assert "1 of those has warnings" in finished(client, path).text
    assert states(client) == ["replayed", "replayed"]


def test_a_bulk_replay_skips_the_warned_tasks_and_then_asks_about_them(client):
    started = press(client, client.get("/tasks?state=dead").text, "Replay all")
    page = finished(client, started.headers["location"]).text
    assert "1 task was held back" in page
    assert WARNING in page
    assert states(client) == ["waiting", "replayed"]
    finished(client, press(client, page, "Replay anyway").headers["location"])
    assert states(client) == ["replayed", "replayed"]


def test_held_task_is_never_replayed_without_the_edit_of_its_group(client):
    [group] = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    form = f"/failures/{group['id']}/edit"
    path = client.post(form, json={"set": "kwargs.source=new"}).json()["at"]
    page = finished(client, path).text
    assert ("Replay anyway" in page, f'href="{form}"' in page) == (False, True)
    assert "CONSOLE-980" in client.post(f"{path}/replay", json={}).text
    assert "Edit and replay them anyway" in client.get(form).text
    finished(client, client.post(form, json={"set": "kwargs.source=new", "anyway": True}).json()["at"])
    assert states(client) == ["replayed", "replayed"]
    assert b'"new"' in client.app.state.site.context.letters.find("letter-0001").body


def test_the_api_holds_back_the_warned_tasks_of_a_bulk_replay(client):
    finished(client, client.post("/tasks/replay", json={"all": True}).json()["at"])
    assert states(client) == ["waiting", "replayed"]


def test_running_a_discarded_task_again_is_held_back_like_its_replay(client, monkeypatch):
    sent = []
    call = rerunning.TaskCall("shop.import_row", [1], {})
    monkeypatch.setattr(rerunning, "find_original_call", lambda *_: call)
    monkeypatch.setattr(rerunning, "send_new_task", lambda *arguments: sent.append(arguments[-1]) or "copy")
    client.post("/tasks/task-0001/discard", json={})
    refusal = client.post("/tasks/task-0001/rerun", json={})
    assert (refusal.status_code, WARNING in refusal.text, sent) == (400, True, [])
    page = client.get("/tasks/task-0001").text
    assert (WARNING in page, "Run again anyway" in page) == (True, True)
    press(client, page, "Run again")
    (copy,) = sent
    assert copy._replace(options=call.options) == call
    keep(client.plan, letter(3, headers={**letter(3).headers, **copy.options["headers"]}))
    assert "It is a copy of task task-0001" in client.post("/tasks/task-0003/replay", json={}).text


def test_a_group_of_failures_counts_its_warned_tasks(client):
    [group] = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    page = client.get(f"/failures/{group['id']}").text
    assert "1 dead task is held back" in page
    assert "Replay them anyway" in page


def test_workflow_is_not_replayed_with_a_failure_that_its_page_has_not_shown(client):
    described = Description(True, 1.0, "shop.import_row", group_id="group")
    record(client.plan, Run(task_id="task-0002", history=(RunEvent(2.0, "dead"),), description=described))
    stale = client.get("/workflows/group").text
    client.post("/tasks/task-0002/replay", json={})
    keep(client.plan, letter(3, task_id="task-0002", died_at=time.time(), generation=1))
    assert "CONSOLE-985" in press(client, stale, "Replay").text


def test_the_graph_shows_an_errback_also_after_the_replay(client):
    detail = EventDetail(steps=(PlannedStep(0, "shop.notify", "next"),))
    events = (
        RunEvent(1.0, "received", "web-1@host", 1, detail=detail),
        RunEvent(2.0, "dead", "web-1@host", 1),
    )
    described = Description(True, 1.0, "shop.import_row", root_id="task-0001")
    record(client.plan, Run(task_id="task-0001", history=events, description=described))
    assert WARNING in client.get("/workflows/task-0001").text
    client.post("/tasks/task-0001/replay", json={"anyway": True})
    page = client.get("/workflows/task-0001").text
    assert (">shop.refund</text>" in page, "errback, called" in page, WARNING in page) == (True, True, False)


@pytest.mark.parametrize("name", ["a", "saas.tasks.payments.provision", "very.long." * 9 + "name", "x" * 95])
def test_the_graph_shows_a_whole_name_in_a_box_of_its_own(name):
    common = {"group_id": None, "count": 1, "states": {}, "is_over": True, "has_failed": False}
    nodes = tuple(
        Node(number=number, task=name, task_id=str(number), after=(0,)[:number], depth=number, **common)
        for number in range(2)
    )
    workflow = Workflow(root_id="0", nodes=nodes, count=2, is_cut=False, began_at=0.0, seen_at=0.0)
    first, second = draw_workflow(workflow).boxes
    assert "".join(first.lines) == name
    assert max(map(len, first.lines)) * 7 < first.width < second.x - first.x
