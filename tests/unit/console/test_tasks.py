"""Finding tasks in every state, and acting on exactly those that were chosen."""

import html
import re
import time

import pytest
from celery import chain, chord, group, signature

from applications.console import app_of, keep, letter, record
from celeriac import Policy, Retry
from celeriac.control.policy_settings import read_settings
from celeriac.history.conversion import run_from_event
from celeriac.message.canvas import upcoming_canvas_tasks
from celeriac.plan import Records
from celeriac.records import merge_runs
from support.waiting import eventually

JSON = {"accept": "application/json"}


def events(task_id, *kinds, **fields):
    """Return the run that a worker's events of these kinds produce."""
    common = {
        "uuid": task_id,
        "name": "shop.import_row",
        "queue": "low",
        "hostname": "web-1@host",
        "retries": 0,
    }
    common |= {"args": "({'sku': 7},)", "kwargs": "{}", **fields}
    began = time.time() - 5
    run, *rest = (
        run_from_event({**common, "type": f"task-{kind}", "timestamp": began + index}, "full")
        if isinstance(kind, str)
        else run_from_event(
            {**common, "type": f"task-{kind[0]}", "timestamp": began + index, **kind[1]}, "full"
        )
        for index, kind in enumerate(kinds)
    )
    for other in rest:
        run = merge_runs(run, other)
    return run


def listed(client, query):
    return sorted(run["id"] for run in client.get(f"/tasks?{query}", headers=JSON).json()["runs"])


def finished(client, path, body):
    location = client.post(path, json=body).json()["at"]
    return eventually(
        lambda: (state := client.get(location, headers=JSON).json())["state"] != "running" and state
    )


@pytest.fixture
def busy(console):
    client = console(records=Records(arguments="full"))
    app = app_of(client.plan)
    app.send_task("shop.import_row", [{}], task_id="invoice/7", queue="low")
    app.send_task("shop.other", task_id="other")
    app.send_task("shop.import_row", [{}], task_id="later", countdown=3600)
    record(
        client.plan,
        events(
            "done",
            ("received", {"call": '[[{"sku": 7}], {}, {}]'}),
            "started",
            ("succeeded", {"result": "7"}),
        ),
        events("dead", "received", "started"),
        events(
            "broken", "received", "started", ("failed", {"exception": "OSError('no mail for a@b.example')"})
        ),
        events(
            "broken-2", "received", "started", ("failed", {"exception": "OSError('no mail for c@d.example')"})
        ),
        events("expired", ("revoked", {"expired": True})),
        events("merged", ("revoked", {"merged_into": "done"})),
        events("revoked", "revoked"),
    )
    keep(client.plan, letter(1, task_id="dead", died_at=time.time()))
    return client


def test_each_tab_lists_as_many_tasks_as_it_counts(busy):
    expected = {
        "ready": ["invoice/7", "other"],
        "scheduled": ["later"],
        "succeeded": ["done"],
        "failed": ["broken", "broken-2", "dead"],
        **{state: [state] for state in ("dead", "expired", "merged", "revoked")},
    }
    everything = busy.get("/tasks", headers=JSON).json()
    assert everything["count"] == 10
    for state, count in everything["states"].items():
        assert listed(busy, f"state={state}") == expected.get(state, []), state
        assert count == len(expected.get(state, [])), state
        assert busy.get(f"/tasks?state={state}").status_code == 200
    for run in everything["runs"]:
        assert listed(busy, f"q={run['id']}") == [run["id"]]


def test_short_names_and_times_of_day_are_understood(busy):
    assert listed(busy, "task=import_row&state=ready") == ["invoice/7"]
    assert listed(busy, "worker=web-1&state=succeeded") == ["done"]
    assert listed(
        busy, f"state=succeeded&since={time.strftime('%H:%M', time.localtime(time.time() - 3600))}"
    ) == ["done"]


def test_pending_and_dead_tasks_are_found_without_history(console):
    client = console()
    app_of(client.plan).send_task("shop.other", task_id="waiting")
    keep(client.plan, letter(1))
    assert listed(client, "") == ["task-0001", "waiting"]
    assert (
        listed(client, "q=task-0001")
        == listed(client, "state=dead")
        == listed(client, "q=keyerror")
        == ["task-0001"]
    )


def test_one_link_pages_through_pending_and_finished_tasks(console, monkeypatch):
    monkeypatch.setattr("celeriac.console.pages.tasks._PAGE_SIZE", 2)
    client = console(records=Records())
    sent = [app_of(client.plan).send_task("shop.other").id for _ in range(3)]
    finished = [f"done-{number}" for number in range(7)]
    record(client.plan, *(events(task_id, "succeeded") for task_id in finished))
    seen, links = [], [""]
    while links:
        (query,) = links
        seen += listed(client, query)
        links = re.findall(r'href="\?([^"]*)">Next page', html.unescape(client.get(f"/tasks?{query}").text))
    assert sorted(seen) == sorted([*sent, *finished])


@pytest.mark.parametrize(
    ("text", "is_found"), [("ZOË", True), ("οδός ZOË import", True), ("ΟΔΌΣ", True), ("zoë max", False)]
)
def test_search_matches_all_its_words_in_any_case(console, text, is_found):
    client = console(records=Records(arguments="full"))
    app_of(client.plan).send_task("shop.import_row", ["zoë", "οδός"], task_id="waiting")
    record(client.plan, events("done", "received", "succeeded", args="('zoë', 'οδός')"))
    assert listed(client, f"q={text}") == (["done", "waiting"] if is_found else [])


def test_workflows_are_told_apart_and_found_by_an_argument(console):
    client = console(records=Records(arguments="full"))
    for name in ("ann", "zoë"):
        members = (f"{name}-{number}" for number in range(2))
        record(
            client.plan,
            *(events(it, "received", "failed", args=repr((name,)), group_id=name) for it in members),
        )
    (line,) = client.get("/workflows?task=ZOË+import", headers=JSON).json()["workflows"]
    assert line["arguments"] == "'zoë'"
    (query,) = set(
        re.findall(r'href="/tasks\?([^"]*)"', html.unescape(client.get(f"/workflows/{line['id']}").text))
    )
    assert listed(client, query) == ["zoë-0", "zoë-1"]


def test_queued_member_of_a_chord_links_to_its_graph(console):
    client = console(records=Records())
    app = app_of(client.plan)
    task = app.tasks["shop.import_row"]
    member = task.s({})
    task_id = member.freeze().id
    chord([member, task.s({})], task.s(), app=app).delay()
    (path,) = re.findall(r'href="(/workflows/[^"]+)"', client.get(f"/tasks/{task_id}").text)
    assert "The workflow is waiting for shop.import_row" in client.get(path).text


def test_timeline_has_a_reschedule(busy):
    busy.post("/tasks/later/reschedule", json={"eta": "2h"})
    assert "Rescheduled by" in busy.get("/tasks/later").text


def test_pending_tasks_are_paged(console):
    client = console()
    app = app_of(client.plan)
    sent = [app.send_task("shop.other").id for _ in range(55)]
    first = client.get("/tasks?state=ready", headers=JSON).json()
    assert first["count"] == 55
    assert sorted(
        listed(client, "state=ready") + listed(client, f"state=ready&skip={first['skip']}")
    ) == sorted(sent)


@pytest.mark.parametrize(
    ("path", "body", "code"),
    [
        ("/tasks/cancel?task=shop.other", {}, "CONSOLE-036"),
        ("/tasks/cancel", {"task_id": "other"}, "CONSOLE-036"),
        ("/tasks/cancel", {}, "CONSOLE-047"),
        ("/tasks/cancel", {"task": " ", "queue": None, "all": False}, "CONSOLE-047"),
        ("/tasks/cancel", {"ids": []}, "CONSOLE-046"),
    ],
)
def test_an_unclear_selection_changes_nothing(busy, path, body, code):
    response = busy.post(path, json=body)
    assert (response.status_code, response.json()["error"]["code"]) == (400, code)
    assert listed(busy, "state=ready") == ["invoice/7", "other"]


def test_an_unknown_filter_is_rejected(console):
    assert console().get("/tasks?name=x").status_code == 400


@pytest.mark.parametrize(
    ("body", "left"),
    [
        ({"q": "invoice/7"}, ["later", "other"]),
        ({"task": "import_row", "state": "ready"}, ["later", "other"]),
        ({"ids": ["later", "done"]}, ["invoice/7", "other"]),
        ({"all": True, "as_of": "1h"}, ["invoice/7", "later", "other"]),
        ({"all": True}, []),
    ],
)
def test_bulk_cancel_applies_to_the_search_results(busy, body, left):
    operation = finished(busy, "/tasks/cancel", body)
    assert operation["done"] == 3 - len(left)
    assert listed(busy, "state=ready,scheduled") == left
    assert busy.get("/audit", headers=JSON).json()["entries"][0]["about"] == operation["about"]


def test_a_task_page_shows_the_result_and_the_logs_of_a_failure(busy):
    logs = [[time.time(), "WARNING", "row 3 has no price"]]
    record(busy.plan, events("logged", "received", "started", ("failed", {"logs": logs})))
    assert '<pre id="result" tabindex="0">7</pre>' in busy.get("/tasks/done").text
    assert "row 3 has no price" in busy.get("/tasks/logged").text
    assert busy.get("/tasks/invoice%2F7", headers=JSON).json()["state"] == "ready"


def test_tasks_that_never_ran_have_no_attempts(busy):
    blocked = ("rejected", {"requeue": True, "blocked": "rate"})
    record(busy.plan, events("held", "received", "started", blocked))
    rows = {run["id"]: run for run in busy.get("/tasks", headers=JSON).json()["runs"]}
    assert [rows[name]["attempts"] for name in ("held", "expired", "revoked", "done")] == [0, 0, 0, 1]
    assert (rows["held"]["lifecycle"], rows["held"]["blocked"]) == ("blocked", "rate")


def test_failures_without_a_dead_letter_are_grouped(busy):
    (recorded,) = busy.get("/failures", headers=JSON).json()["recorded"]
    assert (recorded["exception"], recorded["letters"]) == ("OSError", 2)
    tasks = busy.get(f"/failures/{recorded['id']}", headers=JSON).json()["tasks"]
    assert sorted(task["task_id"] for task in tasks) == ["broken", "broken-2"]


def test_a_task_is_sent_from_the_api_and_a_finished_one_runs_again(busy):
    for body, code in (
        ({"task": "shop.typo"}, "CONSOLE-044"),
        ({"task": "shop.import_row"}, "CONSOLE-045"),
        ({"task": "shop.import_row", "args": [1], "queue": "typo"}, "CONSOLE-043"),
    ):
        assert busy.post("/send", json=body).json()["error"]["code"] == code
    sent = busy.post("/send", json={"task": "shop.import_row", "args": [1], "eta": "1h"}).json()["data"][
        "task_id"
    ]
    assert sent in listed(busy, "state=scheduled")
    copy = busy.post("/tasks/done/rerun", json={}).json()["data"]["task_id"]
    assert copy in listed(busy, "state=ready&queue=low")
    record(busy.plan, events("only-text", "received", "succeeded"))
    for task_id in ("only-text", "later"):
        assert busy.post(f"/tasks/{task_id}/rerun", json={}).json()["error"]["code"] == "CONSOLE-048"
    entries = busy.get("/audit", headers=JSON).json()["entries"]
    assert [entry["verb"] for entry in entries if not entry["failed"]] == ["rerun", "enqueue"]


def test_a_workflow_includes_unsent_steps_and_marks_the_one_it_waits_for(console):
    client = console(records=Records())
    app = app_of(client.plan)
    second, last = signature("shop.second", task_id="second"), signature("shop.last", task_id="last")
    rest = [last, group(signature("shop.part"), signature("shop.part")), second]
    steps = [list(step) for step in upcoming_canvas_tasks([[], {}, {"chain": rest}])]
    record(client.plan, events("first", ("received", {"steps": steps, "root_id": "first"}), "succeeded"))
    app.send_task("shop.second", task_id="second")
    (line,) = client.get("/workflows", headers=JSON).json()["workflows"]
    assert (line["root_id"], line["state"]) == ("first", "waiting")
    graph = client.get("/workflows/last", headers=JSON).json()
    assert [(node["task"], node["depth"], node["states"]) for node in graph["nodes"]] == [
        ("shop.import_row", 0, {"succeeded": 1}),
        ("shop.second", 1, {"ready": 1}),
        ("shop.part", 2, {"not sent": 2}),
        ("shop.last", 3, {"not sent": 1}),
    ]
    assert graph["waiting_for"] == 1
    assert "The workflow is waiting for shop.second." in client.get("/workflows/first").text


def test_a_queued_group_member_that_was_announced_appears_once(console):
    client = console(records=Records())
    steps = [[0, "shop.import_row", "done", 1], [0, "shop.other", "queued", 1]]
    record(
        client.plan,
        events("first", ("received", {"steps": steps}), "succeeded", root_id="first"),
        events("done", "received", "succeeded", root_id="first", parent_id="first", group_id="pair"),
    )
    app_of(client.plan).send_task("shop.other", task_id="queued", group_id="pair")
    nodes = client.get("/workflows/first", headers=JSON).json()["nodes"]
    assert [node["states"] for node in nodes if node["task"] == "shop.other"] == [{"ready": 1}]


@pytest.mark.parametrize(
    "canvas", [{"chain": 5}, {"chain": [{"subtask_type": "group"}]}, {"chord": "text"}, None]
)
def test_a_malformed_canvas_has_no_steps(canvas):
    assert upcoming_canvas_tasks([[], {}, canvas]) == []


def test_a_chords_nested_callback_is_flattened():
    callback = chain(signature("a", task_id="1"), signature("b", task_id="2"))
    assert upcoming_canvas_tasks([[], {}, {"chord": callback}]) == [(0, "a", "1", 1), (1, "b", "2", 1)]


def test_task_page_shows_each_attempts_log_with_its_levels(busy):
    def logged(kind, level, said, **fields):
        return kind, {"logs": [[time.time(), level, said]], **fields}

    first = logged("retried", "ERROR", "<b>down</b>")
    second = logged("succeeded", "INFO", "done", logs_omitted=1200)
    record(busy.plan, events("logged", "received", "started", first, "started", second))
    html = busy.get("/tasks/logged").text
    assert "<summary>Log of attempt 1</summary>" in html
    assert "ERROR</b> &lt;b&gt;down" in html
    assert " open><summary>Log of attempt 2 (1,200 earlier lines omitted)</summary>" in html
    assert "INFO</b> done" in html
    page = busy.get("/tasks/logged", headers=JSON).json()
    assert [log["state"] for log in page["attempt_logs"]] == ["retrying", "succeeded"]
    assert [line["said"] for line in page["logs"]] == ["<b>down</b>"]


@pytest.mark.parametrize("path", ["/tasks?q=zoe.private", "/workflows/zoe.private"])
def test_no_search_matches_a_log_line(busy, path):
    logs = [[time.time(), "INFO", "zoe.private"]]
    record(busy.plan, events("logged", "received", "started", ("succeeded", {"logs": logs}), group_id="g"))
    assert "/logged" not in busy.get(path).text


def test_a_tasks_page_describes_its_policy_like_the_plan_command(console):
    client = console(tasks={"shop.*": Policy(retry=Retry(limit=7), ordered=True, concurrency=1)})
    keep(client.plan, letter(1))
    rules = client.get("/tasks/task-0001", headers=JSON).json()["rules"]
    assert rules["retry.limit"] == '7, from [tasks."shop.*"]'
    assert rules.keys() == {
        each.name for each in read_settings(client.plan, app_of(client.plan))["shop.import_row"]
    }
