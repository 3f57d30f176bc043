"""Incidents from recorded runs, their charts and mutes, the search box and formatted arguments."""

import re
import time
from contextlib import closing

import pytest

from applications.console import app_of, keep, letter, record
from celeriac.app import create_app
from celeriac.cli.doctor import print_findings
from celeriac.console.search_box import format_search, parse_search
from celeriac.console.values import format_value, name_arguments
from celeriac.control.access.privacy import PrivacyRules
from celeriac.control.acting import ROLES, Actor
from celeriac.doctor import DoctorReport, Finding, Remedy, run_rules, select_rules
from celeriac.doctor.incidents import join_findings
from celeriac.plan import Plan, Records
from celeriac.records import Description, EventDetail, Run, RunError, RunEvent, RunFilter
from celeriac.records.activity import COARSE, Activity, ActivityStore
from celeriac.records.runs import RunStore
from celeriac.runtime import System
from support.waiting import eventually

TASK = "shop.import_row"


def get(client, path, **query):
    return client.get(path, params=query, headers={"accept": "application/json"}).json()


def attempt(task_id, at, state="succeeded", run_s=0.1, **description):
    is_retry = state == "retrying"
    detail = EventDetail(retried_on="OSError" if is_retry else None, release="v2" if is_retry else "v1")
    return Run(
        task_id=task_id,
        history=(
            RunEvent(at, "running", "web-1@host", 1, sent_at=at - 1),
            RunEvent(at + run_s, state, "web-1@host", 1, detail=detail),
        ),
        description=Description(True, 1.0, TASK, "default", **description),
        mishap=RunError(at, "OSError('no route to acme')") if is_retry else None,
    )


def outage():
    now = time.time()
    return [
        attempt(f"run-{ago}", now - ago, "retrying" if ago <= 60 else "succeeded") for ago in range(1, 201)
    ]


def changes(client, key="problems"):
    return [each for each in get(client, "/")[key] if each["code"] == "DOC-601" and not each["is_advice"]]


@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_event_that_is_recorded_twice_counts_once(tmp_path, store, request):
    plan = Plan(folder=tmp_path, state=request.getfixturevalue("postgres_url") if store == "postgres" else "")
    runs = outage()
    record(plan, *runs[::2])
    record(plan, *runs)
    with closing(ActivityStore(plan.state, plan.folder)) as activity:
        for scope in ({"task": TASK}, {"worker": "web-1@host"}):
            total = Activity.total(row.activity for row in activity.series(COARSE, **scope))
            assert (total.started, total.succeeded, total.retried, total.error) == (200, 140, 60, "OSError")


@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_interval_of_a_chart_lists_only_the_runs_that_failed_in_it(tmp_path, store, request):
    plan = Plan(folder=tmp_path, state=request.getfixturevalue("postgres_url") if store == "postgres" else "")
    record(plan, *(attempt("a", 1.8e9 + at, "retrying") for at in (5, 25)))
    with closing(RunStore(plan.state, plan.folder)) as runs:
        for queue in (None, "default"):
            filters = (
                RunFilter(has_error=True, queue=queue, seen_after=1.8e9 + at, seen_before=1.8e9 + at + 10)
                for at in (0, 10, 20)
            )
            assert [runs.search(each).count for each in filters] == [1, 0, 1]


@pytest.mark.full
@pytest.mark.usefixtures("stopped_wall_clock")
def test_change_that_is_only_advice_is_in_both_summaries(console, capsys):
    client, now = console(records=Records()), time.time()
    record(
        client.plan,
        *(attempt(f"run-{ago}", now - ago, run_s=0.01 if ago <= 60 else 1) for ago in range(1, 201)),
    )
    eventually(lambda: "1 change needs a review." in get(client, "/")["sentence"])
    print_findings(run_rules(System(client.plan), rules=select_rules(["task-changed"]), within_s=60))
    assert capsys.readouterr().out.splitlines()[-1].startswith("1 change to review (")


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.usefixtures("stopped_wall_clock")
def test_incident_has_a_chart_that_leads_to_its_runs_and_can_be_muted(console):
    client = console(records=Records())
    record(client.plan, *outage())
    (problem,) = eventually(lambda: changes(client))
    assert problem["title"] == f"{TASK} is failing and retrying since release v2"
    assert "recent calls raised" in client.get("/").text.partition('class="evidence')[2]
    assert problem["card"]["count"] == "60 failing calls"
    assert (
        abs(client.get(problem["calls"], headers={"accept": "application/json"}).json()["count"] - 60) <= 10
    )
    chart, since = problem["chart"], problem["since"] + 20
    assert (
        get(client, "/tasks", **chart["filters"], since=since, until=since + chart["interval"])["count"] == 10
    )

    path = f"/incidents/{problem['incident']}"
    for fields in ({"until": "1h"}, {"reason": "vendor"}):
        assert client.post(f"{path}/mute", json=fields).json()["error"]["code"] == "UP-106"
    assert client.post("/incidents/none/mute", json={"reason": "vendor", "until": "1h"}).status_code == 404
    assert client.post(f"{path}/mute", json={"reason": "vendor", "until": "1h"}).is_success
    assert eventually(lambda: changes(client, "muted"))[0]["mute"]["reason"] == "vendor"
    assert "Unmute" in client.get("/").text
    assert re.search(r"found \d+ problems?, (of )?which (1 )?is muted", client.get("/doctor").text)
    assert run_rules(System(client.plan), rules=select_rules(["task-changed"]), within_s=60).is_healthy

    assert client.post(f"{path}/unmute", json={}).is_success
    eventually(lambda: changes(client))


@pytest.mark.parametrize(
    ("role", "visible"), [("viewer", []), ("operator", ["no route"]), ("admin", ["no route", "acme"])]
)
def test_finding_hides_only_what_the_role_may_not_see(role, visible):
    finding = Finding(
        at="queue",
        message='total has the key "acme": OSError: no route',
        fix="pause them: pause key:acme",
        facts={"key": "acme"},
        commands=("pause key:acme",),
        remedies=(Remedy("pause", "key:acme"),),
        quoted_error="OSError: no route",
        quoted_key="acme",
    )
    privacy = PrivacyRules(System(Plan(records=Records())), Actor("bo", may=ROLES[role]))
    shown = repr(privacy.visible(finding))
    assert [text for text in ("total", "no route", "acme") if text in shown] == ["total", *visible]


@pytest.mark.parametrize(
    "text", ["a", "tenant:7", "a  b", 'say "hi"', '"', "state:failed", "http://host/", "it's"]
)
def test_search_text_round_trips(text):
    filters, names = {"tag": text, "q": text}, ("tag", "state", "q")
    assert parse_search(format_search(filters, names), names) == filters


def test_search_box_combines_filters_and_text(console):
    client = console(records=Records())
    record(client.plan, *outage())
    assert get(client, "/tasks", search="task:import_row no route state:retrying since:1h")["count"] == 60
    assert get(client, "/tasks", search="state:faild")["error"]["code"] == "CONSOLE-018"


def test_arguments_are_named_indented_and_escaped():
    reprs = {"args": "(1500, 'a, (b', [1, 2])", "kwargs": "{'to': {'id': …}}"}
    assert name_arguments(reprs, ["amount"], is_repr=True) == [
        ("amount", "1500"),
        ("1", "'a, (b'"),
        ("2", "[1, 2]"),
        ("to", "{'id': …}"),
    ]
    assert name_arguments({"args": "(1, 'cut"}, ["amount"], is_repr=True) == [("args", "(1, 'cut")]
    assert "hunter2" not in str(name_arguments({"kwargs": "{'password': 'hunter2'}"}, [], is_repr=True))
    html = format_value('{"name": "<b>", "rows": [1, 2], "other": <i>}')
    assert (html.count("\n"), "<b>" in html, "<i>" in html) == (4, False, False)


def test_workflow_names_its_longest_part(console):
    client, began = console(records=Records()), int(time.time()) - 100
    record(
        client.plan,
        attempt("a", began, root_id="a"),
        attempt("b", began + 2, run_s=40, root_id="a", parent_id="a"),
    )
    assert f"Of 43s, the longest part was {TASK}: 40s." in client.get("/workflows/a").text


@pytest.mark.full
def test_overview_lists_the_incidents_of_doctor_and_each_can_be_muted(console):
    client = console(records=Records())
    keep(client.plan, letter(1, task="<b>`a`"), letter(2, died_at=time.time() - 86_400))
    record(client.plan, attempt("lost", time.time() - 5, "failed"))

    def problems():
        page, report = (
            get(client, "/"),
            run_rules(System(client.plan, lambda: app_of(client.plan)), within_s=60),
        )
        assert [(it["incident"], it["is_advice"]) for it in page["problems"]] == [
            (it.id, it.level == "advice") for it in report.incidents
        ]
        return {it["code"]: it for it in page["problems"]}

    found = eventually(problems)
    for code, count in (("DOC-501", "2 dead letters"), ("DOC-512", "1 failed call")):
        calls = client.get(found[code]["calls"], headers={"accept": "application/json"}).json()
        assert (found[code]["card"]["count"], len(calls["runs"])) == (count, int(count[0]))
    for each in found.values():
        assert client.post(
            f"/incidents/{each['incident']}/mute", json={"reason": "a", "until": "1h"}
        ).is_success
    eventually(lambda: len((page := get(client, "/"))["muted"]) == len(found) and not page["problems"])


def test_card_escapes_its_prose_and_its_code(console, monkeypatch):
    name = "<i>.`x`"
    hostile = Finding(
        level="trouble",
        title=f"{name} <i>",
        task=name,
        message="<i>",
        fix="run `<i>`; or: celeriac why '<i>'",
    )
    incidents = join_findings(Plan(), [hostile], {})
    report = DoctorReport(findings=(), incidents=incidents, unjudged=(), judged=1, took_s=0.0)
    monkeypatch.setattr("celeriac.console.reads.run_rules", lambda *_, **__: report)
    html = console().get("/doctor").text
    assert "<i>" not in html
    assert "<code>&lt;i&gt;.`x`</code> &lt;i&gt;" in html
    assert "Run <code>&lt;i&gt;</code>." in html


def test_missing_workers_are_one_problem(console):
    client = console()
    with closing(create_app(client.plan)) as app:
        app.send_task(TASK)

    def check():
        problems = get(client, "/")["problems"]
        assert "DOC-202" in [each["code"] for each in problems]
        return [each["title"] for each in problems]

    assert "No workers are running." not in eventually(check)
