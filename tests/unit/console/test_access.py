"""Permissions and hidden data, checked for every entry in the route table."""

import html
import re
import time

import pytest

from celeriac.console.pages import SECTIONS
from celeriac.control.acting import VERBS
from celeriac.plan import Console, Policy, Records, Security
from celeriac.records import Description, EventDetail, Run, RunError, RunEvent
from celeriac.security.encryption import new_key
from servers.console import TRACEBACK, app_of, keep, letter, record
from servers.waiting import eventually

SECRET = "zoe.private"
JSON = {"accept": "application/json"}
ADMIN, OPERATOR, VIEWER = ("ann", "word-1"), ("ole", "word-2"), ("vic", "word-3")
USERS = Console(auth="ann:word-1,ole:word-2,vic:word-3", roles={"ann": "admin", "ole": "operator"})
PAGES = [page for section in SECTIONS for page in section.pages]
ACTIONS = [action for section in SECTIONS for action in section.actions]
HIDING_PLANS = {
    "redacted": lambda: {"records": Records()},
    "unrecorded": dict,
    "none": lambda: {"records": Records(arguments="none")},
    "encrypted": lambda: {
        "records": Records(arguments="full"),
        "security": Security(keys=new_key(), encrypt=True),
    },
}


def plant_secret(client):
    """Put the secret wherever an argument can end up, and return example values for every path parameter."""
    plan, now = client.plan, time.time()
    error, traceback = f"ValueError('bad {SECRET}')", f"{TRACEBACK}ValueError: bad {SECRET}\n"
    keep(plan, letter(1, args=[SECRET], message=f"bad {SECRET}", traceback=traceback))
    detail = EventDetail(result=repr(SECRET), logs=((now, "INFO", SECRET),))
    description = Description(True, now, "shop.import_row", "low", group_id="group", args=f"('{SECRET}',)")
    record(
        plan,
        *(
            Run(
                task_id=state,
                history=(RunEvent(now, state, "web-1@host", 1, detail=detail),),
                description=description,
                mishap=RunError(now, error, traceback),
            )
            for state in ("failed", "retrying", "succeeded")
        ),
    )
    app = app_of(plan)
    app.backend.store_result("succeeded", SECRET, "SUCCESS")
    app.backend.mark_as_failure("failed", ValueError(SECRET), traceback)
    waiting = [app.tasks["shop.import_row"].delay({"sku": 1}, source=SECRET).id for _ in range(2)]
    assert client.post("/pauses", json={"kind": "key", "name": SECRET}, auth=ADMIN).status_code == 200
    schedule = {"name": "report", "task": "shop.import_row", "every": "1d", "args": [SECRET]}
    assert client.post("/schedules", json=schedule, auth=ADMIN).status_code == 200
    search = {"q": SECRET, "queue": "other"}
    operation = client.post("/tasks/cancel", json=search, auth=ADMIN).json()["data"]["id"]
    eventually(
        lambda: client.get(f"/operations/{operation}", headers=JSON, auth=ADMIN).json()["state"] == "done"
    )
    failures = client.get("/failures", headers=JSON, auth=ADMIN).json()
    return {
        "task": ["task-0001", "letter-0001", "failed", "retrying", "succeeded", "group", *waiting],
        "fault": [group["id"] for group in (*failures["faults"]["faults"], *failures["recorded"])],
        "operation": [operation],
        "root": ["group"],
        "schedule": ["report"],
        "worker": ["web-1@host"],
    }


@pytest.mark.parametrize("hiding", HIDING_PLANS)
@pytest.mark.full(except_for=["unrecorded", "redacted", "encrypted"])
@pytest.mark.slow
def test_no_page_shows_hidden_data_to_a_viewer(console, hiding):
    tasks = {"shop.import_row": Policy(key="source", concurrency=1)}
    client = console(console=USERS, tasks=tasks, **HIDING_PLANS[hiding]())
    examples = {"queue": ["default", "low"], **plant_secret(client)}
    paths = [
        "/tasks?state=dead",
        "/tasks?state=blocked",
        "/tasks?q=task-0001",
        "/tasks/succeeded?reveal=true",
    ]
    for page in PAGES:
        names = re.findall(r"{(\w+)}", page.path)
        paths += (
            [page.path.format_map({names[0]: value}) for value in examples[names[0]]]
            if names
            else [page.path]
        )
    for path in paths:
        for headers in ({}, JSON):
            response = client.get(path, headers=headers, auth=VIEWER)
            assert response.status_code in (200, 403, 404), path
            assert SECRET not in response.text, path
    assert client.get(f"/tasks?q=bad+{SECRET}", headers=JSON, auth=VIEWER).json()["count"] == 0
    assert client.get(f"/tasks?q={SECRET}&state=blocked", headers=JSON, auth=VIEWER).json()["count"] == 0
    for path in ("/failures", "/limits", "/audit", "/tasks/succeeded?reveal=true"):
        assert SECRET in client.get(path, auth=ADMIN).text, path


def test_every_action_checks_its_permission_first_and_audits_the_attempt(console):
    client = console(console=USERS)
    guarded = [action for action in ACTIONS if action.permission is not None]
    assert [action.path for action in ACTIONS if action not in guarded] == ["/operations/{operation}/stop"]
    for action in guarded:
        assert action.permission in VERBS
        response = client.post(re.sub(r"{\w+}", "missing", action.path), json={"nonsense": 1}, auth=VIEWER)
        assert response.status_code == 403, action.path
    entries = client.get("/audit?who=vic", headers=JSON, auth=ADMIN).json()["entries"]
    assert sorted(entry["verb"] for entry in entries) == sorted(action.permission for action in guarded)


def test_revealing_is_audited_once_for_a_page_that_refreshes(console):
    client = console(console=USERS, records=Records())
    keep(client.plan, letter(1, args=[SECRET]))
    assert SECRET not in client.get("/tasks/task-0001", auth=ADMIN).text
    for _ in range(2):
        assert SECRET in client.get("/tasks/task-0001?reveal=true", auth=ADMIN).text
    entries = client.get("/audit", headers=JSON, auth=ADMIN).json()["entries"]
    assert [(entry["who"], entry["verb"], entry["about"]) for entry in entries] == [
        ("ann", "reveal", "task task-0001")
    ]


def test_an_operator_edits_one_argument_without_seeing_the_hidden_ones(console):
    client = console(console=USERS, records=Records())
    keep(client.plan, letter(1, args=[{"email": SECRET, "n": 1}]))
    assert SECRET not in html.unescape(client.get("/tasks/task-0001/edit", auth=OPERATOR).text)
    call = client.get("/tasks/task-0001/edit", headers=JSON, auth=OPERATOR).json()
    assert call["args"] == [{"email": "***", "n": 1}]
    assert (
        client.post("/tasks/task-0001/replay", json={"task": "shop.echo"}, auth=OPERATOR).status_code == 403
    )
    call["args"][0]["n"] = True
    assert client.post("/tasks/task-0001/replay", json=call, auth=OPERATOR).json()["data"]["edited"]
    arguments = client.get("/tasks/task-0001?reveal=true", headers=JSON, auth=ADMIN).json()["arguments"]
    assert arguments == {"0": f'{{"email": "{SECRET}", "n": true}}', "source": '"partner-b"'}
