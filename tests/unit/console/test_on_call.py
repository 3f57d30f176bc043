"""What an operator needs in an incident: counts that agree, who fills a queue, and the fix beside the problem."""

import json
import time
from datetime import timedelta

import pytest
from msgspec.structs import replace

from applications.console import app_of, keep, letter, record
from celeriac.control.cancelling import find_cancellable_tasks, narrow_filter_to_key, task_filter
from celeriac.control.fleet.worker_queries import TaskOnWorker
from celeriac.doctor import DoctorReport, Finding, Remedy, Subject
from celeriac.doctor.incidents import join_findings
from celeriac.plan import Console, Debounce, Payloads, Plan, Policy, Records
from celeriac.records import Description, Run, RunEvent
from support.waiting import eventually

JSON = {"accept": "application/json"}
FULL = Records(arguments="full")


def get(client, path, **options):
    return client.get(path, headers=JSON, **options).json()


def listed(client, query):
    return sorted(run["id"] for run in get(client, f"/tasks?{query}")["runs"])


def finished(client, path, body):
    operation = client.post(path, json=body).json()["data"]["id"]
    return eventually(lambda: (it := get(client, f"/operations/{operation}"))["state"] != "running" and it)


def run(task_id, state, ago_s=0.0, **description):
    history = (RunEvent(time.time() - ago_s, state, "web-1@host", 1),)
    return Run(
        task_id=task_id, history=history, description=Description(True, 1.0, "shop.import_row", **description)
    )


def report_of(*findings):
    incidents = join_findings(Plan(), findings, {})
    return DoctorReport(findings=findings, incidents=incidents, unjudged=(), judged=1, took_s=0.0)


def only_group(client):
    (group,) = get(client, "/failures")["faults"]["faults"]
    return f"/failures/{group['id']}"


def test_dead_tab_lists_exactly_the_unresolved_dead_letters(console):
    client = console(records=FULL)
    record(client.plan, run("task-0001", "running", 100), run("task-0002", "running", 100))
    keep(client.plan, letter(1), letter(2), letter(3, task_id=None))
    client.post("/tasks/task-0001/discard", json={})
    everything = get(client, "/tasks")
    assert listed(client, "state=dead") == ["letter-0003", "task-0002"]
    assert everything["states"]["dead"] == 2
    assert {row["id"]: (row["lifecycle"], row["is_resolved"]) for row in everything["runs"]} == {
        "task-0001": ("dead", True),
        "task-0002": ("dead", False),
    }
    discarded = get(client, "/tasks/task-0001")
    assert (discarded["state"], discarded["verdict"]) == ("dead", "discarded")
    assert 'value="task-0001"' not in client.get("/tasks").text
    assert finished(client, "/tasks/discard", {"state": "dead"})["done"] == 2


def test_running_task_shows_its_elapsed_time_and_counts_as_slow(console):
    client = console(records=FULL)
    record(client.plan, run("hung", "running", 7200), run("new", "running"))
    (row,) = get(client, "/tasks?slow=1h")["runs"]
    assert (row["id"], row["running_s"] >= 7200) == ("hung", True)


def test_task_that_was_acknowledged_early_is_looked_for_on_the_workers(console, monkeypatch):
    client = console(records=FULL)
    record(client.plan, run("early", "running"), run("killed", "running"))
    held = {"early": TaskOnWorker(id="early", task="shop.import_row", worker="web-1@host", is_running=True)}
    monkeypatch.setattr(
        "celeriac.control.explaining.why.find_task_on_workers", lambda _plan, _app, name: held.get(name)
    )
    assert [get(client, f"/tasks/{name}")["verdict"] for name in ("early", "killed")] == [
        "running",
        "lost-sight",
    ]


def test_task_that_a_stock_worker_holds_until_it_is_due_is_scheduled(console):
    client = console(records=FULL, observing=True)
    app = app_of(client.plan)
    app.send_task("shop.import_row", task_id="later")
    record(client.plan, run("later", "received", eta=time.time() + 3600))
    with app.connection_for_read() as connection, connection.channel() as channel:
        channel.basic_get("default")
        assert (listed(client, "state=scheduled"), listed(client, "state=reserved")) == (["later"], [])
        assert get(client, "/tasks")["states"]["scheduled"] == 1
        assert get(client, "/tasks/later")["state"] == "scheduled"


def test_debounced_task_shows_the_call_that_will_run_and_refuses_an_edit_that_would_be_lost(console):
    client = console(
        records=FULL, tasks={"shop.import_row": Policy(debounce=Debounce(quiet=timedelta(hours=1), key=""))}
    )
    task = app_of(client.plan).tasks["shop.import_row"]
    path = f"/tasks/{task.delay(10).id}"
    assert client.post(f"{path}/reschedule", json={"args": [11]}).is_success
    assert get(client, path)["arguments"] == {"args": "(11,)"}
    task.delay(20)
    eventually(lambda: get(client, path)["arguments"] == {"args": "(20,)"})
    assert [row["arguments"] for row in get(client, "/tasks?state=scheduled")["runs"]] == ["20"]
    for change in ({"args": [99]}, {"eta": "1m"}):
        assert client.post(f"{path}/reschedule", json=change).json()["error"]["code"] == "BROKER-029"


def test_limit_counts_the_tasks_that_wait_for_its_rate_by_key(console):
    client = console(tasks={"shop.*": Policy(rate="1/h", key="source")})
    app = app_of(client.plan)
    for key in ("a", "a", "b"):
        headers = {"x-celeriac-blocked": "rate", "celeriac-key": key}
        app.send_task(
            "shop.other", task_id=f"{key}{time.time_ns()}", retries=0, countdown=3600, headers=headers
        )
    assert [(row["key"], row["waiting"]) for row in get(client, "/limits")["limits"]] == [("a", 2), ("b", 1)]


def flood(client):
    task = app_of(client.plan).tasks["shop.import_row"]
    return [task.delay(number, source=source).id for number, source in enumerate(["acme"] * 5 + ["acme-2"])]


@pytest.mark.full
def test_backlog_is_broken_down_and_one_key_is_paused_and_cancelled(console):
    client = console(records=FULL, tasks={"shop.import_row": Policy(key="source", concurrency=2)})
    ids = flood(client)
    backlog = get(client, "/queues/default")["backlog"]
    shares = {
        kind: {it["name"]: it["count"] for it in backlog[kind]} for kind in ("tasks", "keys", "arguments")
    }
    assert shares == {
        "tasks": {"shop.import_row": 6},
        "keys": {"acme": 5, "acme-2": 1},
        "arguments": {"'source': 'acme'": 5},
    }
    assert "Resume key" not in client.get("/queues/default").text
    client.post("/pauses", json={"kind": "key", "name": "acme"})
    assert "Resume key" in client.get("/queues/default").text
    app = app_of(client.plan)
    of_key, _ = narrow_filter_to_key(client.plan, app, task_filter(), None, "acme")
    assert sorted(find_cancellable_tasks(app, of_key).ids) == listed(client, "key=acme") == sorted(ids[:5])
    operation = finished(client, "/tasks/cancel", {"queue": "default", "key": "acme"})
    assert (operation["done"], "acme" in json.dumps(operation)) == (5, False)
    assert listed(client, "state=ready,blocked") == ids[5:]
    assert client.get("/queues/typo").status_code == 404


def test_arguments_of_waiting_tasks_are_searched_unless_they_are_masked(console):
    client = console(records=FULL)
    ids = flood(client)
    app_of(client.plan).send_task("shop.other", kwargs={"password": "hunter22"})
    assert listed(client, "q=acme-2") == ids[5:]
    assert listed(client, "q=hunter22") == []
    masked = get(console(records=Records()), "/tasks?q=acme")
    assert (masked["count"], "Masked arguments" in masked["gaps"][0]) == (0, True)


def test_search_says_that_it_does_not_read_stored_arguments(console):
    client = console(records=FULL, payloads=Payloads(store="large", over=4096))
    app_of(client.plan).send_task("shop.convert", ["x" * 5000 + "acme"])
    found = get(client, "/tasks?q=acme")
    assert (found["count"], "start of large arguments" in found["gaps"][0]) == (0, True)
    assert get(client, "/tasks")["gaps"] == []


def test_group_is_renamed_and_replayed_with_each_letters_own_values(console):
    client = console()
    calls = [{"origin": "a", "old": 1}, {"origin": "b", "old": 1}, {"old": 1}]
    keep(
        client.plan,
        *(letter(number, task="old.import_row", kwargs=call) for number, call in enumerate(calls)),
    )
    path = only_group(client)
    assert f'href="{path}/edit">Edit all' in client.get("/").text
    assert "is not registered" in get(client, path)["problem"]
    assert get(client, f"{path}/edit")["suggested_task"] == "shop.import_row"
    change = {"task": "shop.import_row", "rename": "kwargs.origin=kwargs.source"}
    assert client.post(f"{path}/edit", json=change).json()["error"]["code"] == "CONSOLE-052"
    operation = finished(client, f"{path}/edit", {**change, "unset": "kwargs.old", "set": "args.0=7"})
    assert (operation["done"], operation["failed"]) == (2, 1)
    rows = get(client, "/tasks?state=ready&task=shop.import_row")["runs"]
    assert sorted(row["arguments"] for row in rows) == ["7, 'source': 'a'", "7, 'source': 'b'"]
    assert get(client, "/tasks/task-0002")["task"] == "old.import_row"


@pytest.mark.parametrize(
    ("role", "change"),
    [
        ("edit", {"set": "args.0=1"}),
        ("replay", {"set": "args.0=1"}),
        ("operator", {"rename": "kwargs.source=args.0"}),
    ],
)
def test_group_edit_needs_each_permission_that_it_uses(console, role, change):
    client = console(records=Records(), console=Console(auth="bo:secret", roles={"bo": role}))
    client.auth = ("bo", "secret")
    keep(client.plan, letter(1))
    assert client.post(f"{only_group(client)}/edit", json=change).status_code == 403
    assert listed(client, "state=dead") == ["task-0001"]


def test_invalid_input_shows_the_form_again_with_what_was_typed(console):
    client = console()
    client.get("/send")
    fields = {"task": "shop.import_row", "args": "[1, oops", "csrf": client.cookies["celeriac_csrf"]}
    response = client.post("/send", data={**fields, "_page": "/send", "_form": "form"})
    assert response.status_code == 400
    for text in ("CONSOLE-017", "[1, oops</textarea>", "<option selected>shop.import_row"):
        assert text in response.text


def test_overview_links_each_problem_and_its_buttons_fix_it(console, monkeypatch):
    client = console()
    app_of(client.plan).send_task("shop.other", task_id="a/b")
    keep(client.plan, letter(1))
    client.post("/queues/low/pause", json={})
    stuck = Finding(
        level="trouble",
        at="stuck",
        message="",
        fix="",
        subject=Subject("task", "a/b"),
        remedies=(Remedy("cancel", "a/b"),),
    )
    paused = replace(
        stuck, at="paused", subject=Subject("queue", "low"), remedies=(Remedy("resume", "queue:low"),)
    )
    report = report_of(stuck, paused, replace(stuck, at="dead", subject=Subject("dead-letters"), remedies=()))
    monkeypatch.setattr("celeriac.console.reads.run_rules", lambda *_, **__: report)
    problems = eventually(lambda: not (page := get(client, "/"))["troubles"] and page["problems"])
    assert [problem["link"] for problem in problems] == [
        "/tasks/a%2Fb",
        "/queues/low",
        only_group(client),
    ]
    html = client.get("/").text
    assert html.index('class="problems"') > html.index('class="tiles"')
    for problem in problems:
        assert client.get(problem["link"]).status_code == 200
        for button in problem["buttons"]:
            assert client.post(button["path"], json=button["fields"]).is_success
    eventually(lambda: listed(client, "state=ready") == ["task-0001"])
    assert all(queue["paused_at"] is None for queue in get(client, "/queues")["queues"])


@pytest.mark.parametrize(
    ("remedies", "fix"),
    [((Remedy("cancel", "a"),), "Stop it. "), ((), "Stop it: <code>celeriac cancel a</code><br>")],
)
def test_fix_has_its_shell_command_only_if_there_is_no_button(console, monkeypatch, remedies, fix):
    stuck = Finding(
        level="trouble",
        at="stuck",
        message="",
        fix="stop it: celeriac cancel a; then add a timeout",
        remedies=remedies,
        commands=("celeriac cancel a",),
    )
    report = report_of(stuck)
    monkeypatch.setattr("celeriac.console.reads.run_rules", lambda *_, **__: report)
    assert f"{fix}Then add a timeout." in console().get("/doctor").text


def test_workflows_are_filtered_by_task_and_state(console):
    client = console(records=FULL)
    record(
        client.plan,
        run("bad", "failed", 10, group_id="broken"),
        run("good", "succeeded", group_id="broken"),
        run("fine", "succeeded", group_id="whole"),
    )
    for query, roots in {
        "state=failed": ["broken"],
        "state=succeeded&task=row": ["whole"],
        "task=mail": [],
    }.items():
        assert [line["root_id"] for line in get(client, f"/workflows?{query}")["workflows"]] == roots


def test_charts_include_the_current_minute(console):
    client, before = console(records=FULL), time.time()
    html = client.get("/metrics").text
    chart = json.loads(html.split("data-chart='")[1].split("'")[0])
    assert before - chart["interval"] < chart["at"][-1] <= time.time()
    assert len(chart["lines"][0][2]) == len(chart["at"])
