"""Which tasks are listed as workflows, and which of them an action reaches."""

import time

import pytest
from celery import chain, chord, group
from msgspec.structs import replace

from applications.console import app_of, keep, letter, record
from celeriac.app.pending_stores.broker import BrokerPendingStore
from celeriac.control import cancelling
from celeriac.control.actions import workflows
from celeriac.control.listing.following import CanvasTasks, follow_ids
from celeriac.message.canvas import upcoming_canvas_tasks, upcoming_task_ids
from celeriac.message.description import TaskDescription
from celeriac.plan import Records, Security
from celeriac.records import Description, EventDetail, PlannedStep, Run, RunEvent
from celeriac.runtime import System
from celeriac.security.encryption import new_key
from support.waiting import eventually

pytestmark = pytest.mark.sampled(one_in=3)

JSON = {"accept": "application/json"}


def run(task_id, task, state="succeeded", ago=0.0, steps=(), **description):
    at = time.time() - ago
    detail = EventDetail(steps=tuple(PlannedStep(*step) for step in steps)) if steps else None
    described = Description(True, at, task, "low", **description)
    return Run(task_id=task_id, history=(RunEvent(at, state, detail=detail),), description=described)


def finished(client, path):
    at = client.post(path, json={}).json()["at"]
    return eventually(lambda: (state := client.get(at, headers=JSON).json())["state"] != "running" and state)


@pytest.mark.parametrize("store", ["sqlite", pytest.param("postgres", marks=pytest.mark.full)])
def test_frequent_schedule_hides_neither_a_dead_chord_nor_its_tasks(console, monkeypatch, store, request):
    monkeypatch.setattr("celeriac.records.runs.SEARCHED_MAX", 200)
    state = {"state": request.getfixturevalue("postgres_url")} if store == "postgres" else {}
    client = console(records=Records(), **state)
    for number in range(2):
        keep(client.plan, letter(number, task_id=f"row-{number}"))
        steps = [(0, "shop.total", "total")]
        record(client.plan, run(f"row-{number}", "shop.import_row", "dead", 900, steps, group_id="rows"))
    record(
        client.plan,
        run("rare", "shop.rare", ago=60, group_id="one"),
        *(run(f"tick-{number}", "shop.tick", ago=number, group_id=f"{number}") for number in range(120)),
        *(run(f"mail-{number}", "shop.mail", parent_id="tick-0", root_id="tick-0") for number in range(100)),
        run("plain", "shop.mail", "dead", parent_id="row-0", root_id="row-0"),
    )
    keep(client.plan, letter(9, task_id="plain"))
    lines = client.get("/workflows", headers=JSON).json()["workflows"]
    assert [line["name"] for line in lines] == [
        "shop.import_row → shop.total",
        *["shop.tick"] * 48,
        "shop.rare",
    ]
    path = f"/workflows/{lines[0]['id']}"
    assert "Replay workflow" in client.get(path).text
    assert finished(client, f"{path}/replay")["done"] == 2
    assert [it["id"] for it in client.get("/tasks?state=dead", headers=JSON).json()["runs"]] == ["plain"]


def test_cancel_removes_queued_members_of_a_group(console):
    client = console(records=Records())
    record(client.plan, run("done", "shop.import_row", group_id="rows", root_id="root"))
    app = app_of(client.plan)
    app.send_task("shop.import_row", task_id="member", group_id="rows", root_id="root")
    app.send_task("shop.import_row", ["rows", "done"], task_id="bystander", root_id="root", parent_id="done")
    assert "Cancel workflow" in client.get("/workflows/rows").text
    assert [it["state"] for it in client.get("/workflows", headers=JSON).json()["workflows"]] == ["waiting"]
    operation = finished(client, "/workflows/rows/cancel")
    assert (operation["done"], operation["total"], operation["errors"]) == (1, 1, [])
    assert [it["id"] for it in client.get("/tasks?state=ready", headers=JSON).json()["runs"]] == ["bystander"]


def test_cancel_removes_a_member_that_is_queued_just_after_the_first_search(console, monkeypatch):
    client = console(records=Records())
    record(client.plan, run("done", "shop.import_row", group_id="rows"))
    search, late = workflows.find_pending_members, ["late"]

    def search_and_then_send(*args):
        found = search(*args)
        while late:
            app_of(client.plan).send_task("shop.import_row", task_id=late.pop(), group_id="rows")
        return found

    monkeypatch.setattr(workflows, "find_pending_members", search_and_then_send)
    monkeypatch.setattr(workflows, "_HISTORY_LAG_S", 0.0)
    assert finished(client, "/workflows/rows/cancel")["done"] == 1
    assert client.get("/tasks?state=ready", headers=JSON).json()["runs"] == []


@pytest.mark.full(except_for=["encrypted", "unreadable"])
@pytest.mark.parametrize("form", ["compressed", "encrypted", "unreadable"])
def test_cancel_finds_a_chain_in_a_group_or_says_that_it_cannot(console, form):
    security = {"security": Security(keys=new_key(), encrypt=True)} if form == "encrypted" else {}
    client = console(records=Records(), **security)
    record(client.plan, run("done", "shop.import_row", group_id="rows"))
    last = {"task": "shop.total", "options": {"task_id": "last", "group_id": "rows"}}
    options = {"serializer": "pickle"} if form == "unreadable" else {"compression": "gzip"}
    app_of(client.plan).send_task("shop.import_row", chain=[last], **options)
    operation = finished(client, "/workflows/rows/cancel")
    assert operation["done"] == (form != "unreadable")
    assert ("cannot be decoded" in str(operation["errors"])) == (form == "unreadable")


@pytest.mark.full
def test_cancel_says_that_it_could_not_search_for_members(console, monkeypatch):
    client = console(records=Records())
    monkeypatch.setattr(type(BrokerPendingStore(System(client.plan, dict)).admin), "is_searchable", False)
    record(client.plan, run("done", "shop.import_row", group_id="rows"))
    (error,) = client.get("/workflows", headers=JSON).json()["unseen"]
    assert "queued members of a group may still run" in error
    assert finished(client, "/workflows/rows/cancel")["errors"] == []
    monkeypatch.setattr(workflows, "supports_remote_control", lambda app: False)
    assert finished(client, "/workflows/rows/cancel")["errors"] == [error]
    monkeypatch.setattr(workflows, "supports_remote_control", lambda app: True)
    record(
        client.plan,
        run("second", "shop.split", steps=[(0, "shop.import_row", None, 3), (1, "shop.total", "last")]),
    )
    assert error in finished(client, "/workflows/second/cancel")["errors"]


def test_chain_in_a_chord_announces_its_group_and_the_body():
    body = {"task": "total", "options": {"task_id": "2"}}
    canvas = [[], {}, {"chain": [{"task": "b", "options": {"task_id": "1", "group_id": "g", "chord": body}}]}]
    assert upcoming_canvas_tasks(canvas) == [(0, "b", "1", 1, "g"), (1, "total", "2", 1)]
    assert upcoming_task_ids(canvas) == {"1", "2"}


def test_page_of_a_chains_id_cancels_the_chain(console):
    client = console()
    last = {"task": "shop.total", "options": {"task_id": "last"}}
    app_of(client.plan).send_task("shop.import_row", task_id="first", chain=[last])
    assert "/tasks/last/cancel" in client.get("/tasks/last").text

    client.post("/tasks/last/cancel", json={})

    assert client.get("/tasks/first", headers=JSON).json()["state"] == "revoked"
    assert "/tasks/last/cancel" not in client.get("/tasks/last").text


@pytest.mark.full
@pytest.mark.parametrize("records", [None, Records()], ids=["no history", "not yet recorded"])
def test_id_of_a_chain_opens_its_steps_and_is_found_by_a_search(console, records):
    client = console(records=records)
    app = app_of(client.plan)
    last = chain(app.signature(f"shop.{name}") for name in ("fetch", "resize", "tag", "publish")).delay()

    view = client.get(f"/tasks/{last.id}", headers=JSON).json()
    assert [node["states"] for node in view["workflow"]["nodes"]] == [{"ready": 1}, *[{"not sent": 1}] * 3]
    assert view["facts"].keys() == {"comes after"}
    page = client.get(f"/tasks/{last.id}").text
    assert "<h1>shop.fetch → shop.publish</h1>" in page
    assert "Cancel 4 tasks of this workflow" in page

    middle = client.get(f"/tasks/{last.parent.id}").text
    assert "<h1>shop.tag</h1>" in middle
    assert "Cancel 2 tasks" in middle

    assert (
        f'href="/tasks/{last.id}"><b>shop.fetch → shop.publish' in client.get(f"/tasks?search={last.id}").text
    )
    assert client.get("/tasks?search=nothing", headers=JSON).json()["workflow"] is None
    assert client.post(f"/tasks/{last.id}/cancel", json={}).json()["said"] == "Cancelled 4 tasks."


@pytest.mark.full
def test_step_that_the_graph_lacks_is_not_shown_as_the_workflow(console):
    client = console()
    app = app_of(client.plan)

    def is_shown_as_workflow(result):
        return "<h1>shop.step → " in client.get(f"/tasks/{result.id}").text

    last = chain(app.signature("shop.step") for _ in range(33)).delay()
    assert is_shown_as_workflow(last)
    assert not is_shown_as_workflow(last.parent)
    assert not is_shown_as_workflow(last.parent.parent)

    members = group(app.signature("shop.part"), app.signature("shop.part"))
    last = chain(app.signature("shop.step"), members, app.signature("shop.total")).delay()
    assert is_shown_as_workflow(last)
    assert not is_shown_as_workflow(last.parent.results[1])


@pytest.mark.full
def test_id_of_a_chain_shows_the_recorded_steps_before_and_after_its_end(console):
    client = console(records=Records())
    steps = [(0, "shop.resize", "second"), (1, "shop.publish", "last")]
    record(
        client.plan,
        run("first", "shop.fetch", steps=steps),
        run("second", "shop.resize", "running", steps=[(0, "shop.publish", "last")], parent_id="first"),
    )
    assert "waiting for shop.resize. That step is running." in client.get("/tasks/last").text
    assert "1 unfinished task and 1 later task" in client.get("/workflows/last").text

    record(client.plan, run("second", "shop.resize"), run("last", "shop.publish", parent_id="second"))
    eventually(lambda: "3 tasks have succeeded" in client.get("/tasks/last").text)


def test_history_leads_from_a_chains_id_to_a_step_without_a_message(console):
    plan = console(records=Records()).plan
    steps = [(0, "shop.mail", "left"), (0, "shop.print", "right"), (1, "shop.total", "last")]
    record(plan, run("first", "shop.import_row", "running", steps=steps))

    found, gaps = follow_ids(plan, app_of(plan), ["last", "left", "other"])

    assert found == {
        "last": CanvasTasks({"first"}, {"left", "right", "last"}),
        "left": CanvasTasks(set(), {"left"}),
    }
    assert not gaps


@pytest.mark.full
def test_id_of_a_step_in_the_middle_cancels_no_earlier_step(console):
    plan = console().plan
    app = app_of(plan)

    def steps(count):
        return [app.signature("shop.import_row", [{}], immutable=True) for _ in range(count)]

    def cancel(task_id):
        return cancelling.cancel(plan, app, [task_id])

    last = chain(steps(4)).delay()
    assert set(cancel(last.parent.id).ids) == {last.parent.id, last.id}

    last = chain(*steps(1), group(steps(2)), *steps(1)).delay()
    members = last.parent
    assert set(cancel(members.id).ids) == {*(member.id for member in members.results), last.id}

    middle, end = steps(2)
    last = chord(steps(2), chain(middle.set(task_id="middle"), end))()
    assert set(cancel("middle").ids) == {"middle", last.id}

    last = chord([chain(steps(2)), chain(steps(2))], *steps(1))()
    assert len(cancel(last.parent.id).withdrawn) == 2


@pytest.mark.parametrize(
    ("steps", "name", "expected"),
    [
        ([(0, "b", "b"), (1, "c", "c"), (2, "d", "d")], "c", CanvasTasks(set(), {"c", "d"})),
        ([(0, "b", "b", 2, "g"), (1, "c", "c")], "g", CanvasTasks(set(), {"b", "c"})),
        ([(0, "b", "b", 2, "g")], "g", CanvasTasks({"first"}, {"b"})),
        ([(0, "b", "b", 1, "g"), (1, "c", "c")], "g", CanvasTasks({"first"}, {"b", "c"})),
        ([(stage, "b", str(stage)) for stage in range(30)], "29", CanvasTasks(set(), {"29"})),
    ],
    ids=["middle step", "middle group", "last group", "group around the chain", "last announced step"],
)
def test_history_leads_to_the_running_step_only_from_the_id_of_the_whole(console, steps, name, expected):
    plan = console(records=Records()).plan
    record(plan, run("first", "shop.import_row", "running", steps=steps))
    assert follow_ids(plan, app_of(plan), [name])[0] == {name: expected}


def test_countdown_is_not_shown_as_waiting_time(console):
    client = console(records=Records())
    now = time.time()
    history = RunEvent(now, "running", sent_at=now - 3630), RunEvent(now + 1, "succeeded")
    description = Description(True, now, "shop.mail", "low", eta=now - 30, group_id="mails")
    record(client.plan, Run(task_id="late", history=history, description=description))
    assert "after waiting 30" in client.get("/tasks/late").text
    assert "the wait of shop.mail: 30" in client.get("/workflows/mails").text


def test_discarded_step_is_not_dead_and_cannot_be_replayed(console):
    client = console(records=Records())
    keep(client.plan, letter(task_id="row"))
    record(client.plan, run("row", "shop.import_row", "dead", steps=[(0, "shop.total", "total")]))
    assert "Replay workflow" in client.get("/workflows/row").text

    client.post("/tasks/row/discard", json={})

    assert client.get("/workflows/row", headers=JSON).json()["nodes"][0]["states"] == {"discarded": 1}
    page = client.get("/workflows/row").text
    assert "Replay workflow" not in page and "Cancel workflow" not in page
    assert [it["state"] for it in client.get("/workflows", headers=JSON).json()["workflows"]] == ["discarded"]


def test_errback_is_not_listed_as_a_workflow(console):
    client = console(records=Records())
    refund = run("refund", "shop.refund", group_id="errbacks", parent_id="row", root_id="row")
    received = RunEvent(1.0, "received", detail=EventDetail(facts=TaskDescription(role="errback")))
    record(
        client.plan,
        run("row", "shop.import_row", "failed", steps=[(0, "shop.total", "total")]),
        replace(refund, history=(received, *refund.history)),
    )
    lines = client.get("/workflows", headers=JSON).json()["workflows"]
    assert [line["name"] for line in lines] == ["shop.import_row → shop.total"]


def test_replayed_step_counts_all_its_attempts_and_not_the_time_that_it_was_dead(console):
    client, at = console(records=Records()), time.time() - 900
    events = (
        RunEvent(at, "running", attempt=1),
        RunEvent(at + 2, "failed", attempt=1),
        RunEvent(at + 602, "running", attempt=1, generation=1),
        RunEvent(at + 605, "succeeded", attempt=1, generation=1),
    )
    record(client.plan, replace(run("row", "shop.import_row", group_id="rows"), history=events))
    page = client.get("/workflows/row").text
    assert "the time that shop.import_row was dead: 10m" in page
    assert '<td class="n">5.0s</td></tr>' in page
    assert client.get("/tasks", headers=JSON).json()["runs"][0]["attempts"] == 2
