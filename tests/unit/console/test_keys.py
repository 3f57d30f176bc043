"""Finding one customer's tasks by key, while their arguments are hidden."""

import json
import time

import msgspec
import pytest

import celeriac
from applications.console import app_of, keep, letter, made_in, record
from celeriac import Operator
from celeriac.control.access.audit import read_audit_log
from celeriac.control.acting import ROLES, Actor
from celeriac.doctor.readings.floods import find_flood
from celeriac.errors import RecordsError
from celeriac.flow.identity import short_sha256_digest
from celeriac.history.conversion import run_from_event
from celeriac.message import wire
from celeriac.plan import Policy, Records
from celeriac.runtime import System
from support.waiting import eventually

ANN = "ann@example.org"
TASKS = {"shop.*": Policy(key="source")}


def ran(task_id, key, kind="succeeded", task="shop.import_row", arguments="redacted"):
    event = {"type": f"task-{kind}", "uuid": task_id, "name": task, "timestamp": time.time() - 5, "key": key}
    return run_from_event(event, arguments)


def get(client, path, **query):
    return client.get(path, params=query, headers={"accept": "application/json"})


def search(client, **query):
    page = get(client, "/tasks", **query).json()
    assert page["count"] == len(page["runs"])
    return {run["id"]: run["lifecycle"] for run in page["runs"]}, page["gaps"]


def act(client, verb, **body):
    location = client.post(f"/tasks/{verb}", json=body).json()["at"]
    return eventually(lambda: (state := get(client, location).json())["state"] != "running" and state)


@pytest.fixture
def plan(tmp_path):
    plan = made_in(tmp_path, records=Records(), tasks=TASKS)
    task = app_of(plan).tasks["shop.import_row"]
    for number, (name, key) in enumerate({"ann": ANN, "bob": "bob@example.org"}.items()):
        task.apply_async([{}, key], task_id=f"{name}-ready")
        task.apply_async([{}, key], task_id=f"{name}-scheduled", countdown=3600)
        record(plan, ran(f"{name}-running", key, "started"), ran(f"{name}-succeeded", key, task="shop.bill"))
        keep(plan, letter(number, task_id=f"{name}-dead", headers={wire.KEY: key}))
    return plan


@pytest.fixture
def as_role(plan, client_of):
    return lambda role: client_of(plan, lambda _: Actor(role, may=ROLES[role]))


EVERY_STATE = {f"ann-{state}": state for state in ("ready", "scheduled", "running", "succeeded", "dead")}


def test_one_search_finds_every_state(plan, as_role):
    admin = as_role("admin")
    assert search(admin, search=f"key:{ANN}") == (EVERY_STATE, [])
    assert search(admin, key=ANN, state="dead,running")[0].keys() == {"ann-dead", "ann-running"}
    assert search(admin, key=ANN.upper()) == search(admin, key=ANN, q="bob-succeeded") == ({}, [])
    assert search(admin, key=ANN, q="ann-succeeded")[0].keys() == {"ann-succeeded"}
    operator = Operator(app_of(plan))
    assert {task.id: task.state for task in operator.search(key=ANN).tasks} == EVERY_STATE
    assert [each.task_id for each in operator.dead_letters(key=ANN)] == ["ann-dead"]
    with pytest.raises(RecordsError, match="RECORD-013"):
        operator.cancel_matching("*", key="")


@pytest.mark.full(except_for=["ann-running", "ann-dead"])
@pytest.mark.parametrize("example", EVERY_STATE)
def test_a_task_links_to_the_others_with_its_key(as_role, example):
    admin = as_role("admin")
    assert f'/tasks?samekey={example}"' in admin.get(f"/tasks/{example}").text
    assert search(admin, samekey=example) == search(admin, samekey=example, key=ANN) == (EVERY_STATE, [])
    assert search(admin, samekey=example, key="bob@example.org")[0] == {}


def test_a_viewer_follows_the_link_but_cannot_confirm_a_key(plan, as_role):
    viewer = as_role("viewer")
    page = viewer.get("/tasks/ann-ready").text
    assert "/tasks?samekey=ann-ready&amp;task=shop.import_row" in page
    listing = get(viewer, "/tasks", samekey="ann-ready", task="shop.import_row")
    assert {run["id"] for run in listing.json()["runs"]} == EVERY_STATE.keys() - {"ann-succeeded"}
    assert ANN not in page + listing.text + get(viewer, "/tasks/ann-dead").text
    for query in ({"key": ANN}, {"search": "key:nobody"}, {"samekey": "ann-ready", "task": "shop.*"}):
        assert get(viewer, "/tasks", **query).status_code == 403
    assert get(viewer, "/tasks", samekey="unknown").status_code == 404
    assert search(viewer, q=ANN)[0] == {}


def test_bulk_actions_affect_only_that_key_and_the_audit_log_omits_it(plan, as_role):
    admin = as_role("admin")
    assert act(admin, "cancel", key=ANN, state="ready,scheduled")["done"] == 2
    assert act(admin, "discard", samekey="ann-succeeded")["done"] == 1
    left = search(admin, state="ready,scheduled,dead")[0]
    assert left.keys() == {"bob-ready", "bob-scheduled", "bob-dead"}
    entries = read_audit_log(plan)
    assert [entry.verb for entry in entries] == ["discard", "cancel", "reveal"]
    assert ANN not in repr(entries) + json.dumps(get(admin, "/operations").json())


def test_tasks_whose_key_is_unknown_make_the_search_incomplete(plan, as_role):
    admin = as_role("admin")
    record(plan, ran("unkeyed", None, task="other.add"))
    assert search(admin, key=ANN)[1] == []
    record(plan, ran("earlier-release", None))
    assert [bool(search(admin, key=ANN, state=state)[1]) for state in ("", "ready", "dead")] == [
        True,
        False,
        False,
    ]
    app_of(plan).send_task("shop.unknown_here", task_id="stock", headers={wire.KEY: None})
    keep(plan, letter(7))
    assert search(admin, key=ANN, state="ready")[1] == search(admin, key=ANN, state="dead")[1] != []
    assert "key is unknown" in json.dumps(act(admin, "discard", key=ANN))
    assert "key is unknown" in Operator(app_of(plan)).cancel_matching("*", key=ANN).unseen[0]


@pytest.mark.full(except_for=["user-1-with-a-longer-name"])
@pytest.mark.parametrize("blamed", ["user-1", "user-1-with-a-longer-name"])
def test_an_incident_links_to_the_calls_of_the_key_that_it_blames(tmp_path, client_of, blamed):
    plan, now = made_in(tmp_path, records=Records(), tasks=TASKS), time.time()
    for_key = {}
    for ago in range(1, 801):
        key = ("user-0", blamed, "user-2")[ago % 3]
        kind = "retried" if (key == blamed and ago <= 240) or ago == 30 else "succeeded"
        event = {"uuid": f"run-{ago}", "name": "shop.import_row", "queue": "default", "key": key}
        event |= {"args": repr((key,)), "kwargs": "{}"}
        event |= {"exception": "OSError()"} if kind == "retried" else {}
        for_key.setdefault((key, kind), []).extend(
            run_from_event({**event, "type": f"task-{it}", "timestamp": now - ago / 4 + at}, "redacted")
            for it, at in (("started", 0), (kind, 0.1))
        )
    record(plan, *(run for runs in for_key.values() for run in runs))
    viewer = client_of(plan, lambda _: Actor("viewer", may=ROLES["viewer"]))
    (problem,) = eventually(
        lambda: [it for it in get(viewer, "/").json()["problems"] if it["code"] == "DOC-601"]
    )
    assert problem["title"].endswith("for one key")
    assert "user-1" not in json.dumps(problem)
    listed = viewer.get(problem["calls"], headers={"accept": "application/json"}).json()["runs"]
    assert listed
    assert {run["id"] for run in listed} <= {run.task_id for run in for_key[blamed, "retried"]}


def test_a_flood_links_to_the_calls_of_its_key(plan, as_role):
    app = app_of(plan)
    sent = {app.tasks["shop.import_row"].delay({}, ANN).id for _ in range(110)}
    queue = next(it for it in Operator(app).queues() if it.name == "default")
    query = msgspec.to_builtins(find_flood(System.loaded(plan, app), queue).calls)
    assert query["samekey"] in sent
    assert get(as_role("viewer"), "/tasks", **query).json()["count"] == 111


def test_no_digest_is_stored_without_arguments(console):
    client = console(records=Records(arguments="none"), tasks=TASKS)
    record(client.plan, ran("a", ANN, arguments="none"))
    found, (gap,) = search(client, key=ANN)
    assert (found, '"none"' in gap) == ({}, True)


@pytest.mark.full(except_for=['key2-[42, "eu"]'])
@pytest.mark.parametrize(
    ("key", "typed"), [(42, "42"), ("42", "42"), ((42, "eu"), '[42, "eu"]'), ("x" * 200, "x" * 200)]
)
def test_a_key_is_found_by_its_text(console, key, typed):
    client = console(records=Records(), tasks=TASKS)
    app = app_of(client.plan)
    sent = app.tasks["shop.import_row"].delay({}, key).id
    # With encryption, every key travels as a digest.
    record(client.plan, ran("encrypted", short_sha256_digest(typed)))
    assert search(client, key=typed)[0].keys() == {sent, "encrypted"}
    assert Operator(app).search(key=key).count == 2
    assert Operator(app).cancel_matching("*", key=key).withdrawn == (sent,)


def test_the_key_of_an_event_is_not_the_key_of_the_task(console):
    client = console(records=Records(), tasks=TASKS)
    task = app_of(client.plan).tasks["shop.import_row"]
    sent = celeriac.wait_for("paid", key=42, then=task.si({}, ANN)).id
    assert (search(client, key=ANN)[0], search(client, key="42")[0]) == ({sent: "blocked"}, {})
