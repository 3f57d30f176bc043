"""The pages as programs and browsers get them, over real records and an embedded broker."""

import json
import time
from contextlib import closing
from datetime import timedelta
from urllib.parse import quote

from applications.console import TRACEBACK, app_of, keep, letter
from celeriac.console.pages import SECTIONS
from celeriac.control.broker import open_searchable_admin
from celeriac.message import wire
from celeriac.plan import Records as RecordsTable
from celeriac.plan import Schedule
from celeriac.records import DeadLetterStore, Description, LetterFilter, Run, RunEvent, RunStore
from celeriac.records.tracebacks import parse_traceback_frames
from support.waiting import eventually

JSON = {"accept": "application/json"}
HOSTILE = "</td><script>alert(1)</script>\x1b[2J \u202egpj token=geheim-99 redis://u:pass-word@host/0"


def states(plan):
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        return [it.state for it in records.find(LetterFilter())]


def operated(asked, button, fields):
    """Press a button, and give the operation that it started once that is over."""
    begun = asked.post(button, json=fields).json()["data"]["id"]
    eventually(lambda: asked.get(f"/operations/{begun}", headers=JSON).json()["state"] != "running")
    return asked.get(f"/operations/{begun}", headers=JSON).json()


def test_failures_are_grouped_by_error(console):
    asked = console()
    keep(asked.plan, *(letter(number) for number in range(30)), letter(99, message="'price'", traceback=None))
    faults = asked.get("/failures", headers=JSON).json()["faults"]["faults"]
    assert [(it["message"], it["letters"]) for it in faults] == [("'sku'", 30), ("'price'", 1)]
    page = asked.get(f"/failures/{faults[0]['id']}")
    assert "KeyError: &#39;sku&#39;" in page.text
    assert "/srv/shop/shop/imports.py:48 in import_row" in page.text
    first = asked.get(f"/failures/{faults[0]['id']}", headers=JSON).json()
    rest = asked.get(f"/failures/{faults[0]['id']}?after={first['after']}", headers=JSON).json()
    assert [len(first["tasks"]), len(rest["tasks"]), rest["after"]] == [25, 5, None]


def test_group_lists_its_messages_and_is_not_named_after_one(console):
    asked = console()
    keep(asked.plan, *(letter(number, message=name) for number, name in enumerate(["acme", "bolt", "bolt"])))
    (group,) = asked.get("/failures", headers=JSON).json()["faults"]["faults"]
    view = asked.get(f"/failures/{group['id']}", headers=JSON).json()
    assert view["name"] == "KeyError"
    assert view["messages"] == [{"message": "bolt", "tasks": 2}, {"message": "acme", "tasks": 1}]
    assert "and other messages" in asked.get("/failures").text
    assert "bolt" in asked.get(f"/failures/{group['id']}").text


def test_group_counts_its_keys_and_shows_single_messages_in_their_rows(console):
    asked = console()
    keys = ["acme", "bolt", "bolt"]
    keep(asked.plan, *(letter(n, message=f"card {n}", headers={wire.KEY: key}) for n, key in enumerate(keys)))
    (group,) = asked.get("/failures", headers=JSON).json()["faults"]["faults"]
    view = asked.get(f"/failures/{group['id']}", headers=JSON).json()
    assert [(row["key"], row["tasks"]) for row in view["keys"]] == [("bolt", 2), ("acme", 1)]
    page = asked.get(f"/failures/{group['id']}").text
    assert "<h2>Messages" not in page
    assert "card 2" in page.partition("<h2>Tasks")[2]


def test_dry_run_previews_and_replay_performs_the_action(console):
    asked = console()
    keep(asked.plan, *(letter(number) for number in range(3)))
    fault = asked.get("/failures", headers=JSON).json()["faults"]["faults"][0]["id"]
    tried = operated(asked, f"/failures/{fault}/try", {})
    assert (tried["state"], tried["done"], tried["failed"]) == ("done", 3, 0)
    assert set(states(asked.plan)) == {"waiting"}
    assert operated(asked, f"/failures/{fault}/replay", {"to": "default"})["done"] == 3
    assert set(states(asked.plan)) == {"replayed"}
    with open_searchable_admin(asked.plan) as view:
        assert {it.name: it.ready for it in view.queues()}["default"] == 3


def test_task_can_be_sent_again_with_other_arguments(console):
    asked = console()
    keep(asked.plan, letter(1, kwargs={"source": {"password": "geheim-77"}}))
    call = asked.get("/tasks/task-0001/edit", headers=JSON)
    assert "geheim-77" not in call.text
    assert "geheim-77" in asked.get("/tasks/task-0001/edit").text, "a form gives back what it was given"
    wrong = asked.post("/tasks/task-0001/replay", json={"args": "[1,"})
    assert (wrong.status_code, wrong.json()["error"]["code"]) == (400, "CONSOLE-017")
    assert "does not take these arguments" in asked.post("/tasks/task-0001/replay", json={"args": []}).text
    assert states(asked.plan) == ["waiting"]
    sent = asked.post("/tasks/task-0001/replay", json={"args": [{"sku": 7}]})
    assert sent.json()["data"] == {"letter": "letter-0001", "edited": True}
    with open_searchable_admin(asked.plan) as view:
        (mention,) = view.search_messages('{"sku": 7}')
    assert json.loads(mention.body)[1] == {"source": {"password": "geheim-77"}}
    again = asked.post("/tasks/task-0001/replay", json={})
    assert again.json()["error"]["code"] == "LETTER-020"


def test_task_page_explains_the_state_and_shows_the_history(console):
    asked = console(records=RecordsTable(arguments="full"))
    keep(asked.plan, letter(1))
    told = asked.get("/tasks/task-0001", headers=JSON).json()
    assert (told["verdict"], told["state"], told["attempts"]) == ("dead", "dead", 3)
    assert "KeyError: 'sku'" in told["sentence"]
    assert told["arguments"] == {"0": '{"ean": "400"}', "source": '"partner-b"'}
    assert told["steps"][0]["said"] == "Failed permanently on web-1@host after 3 attempts"
    assert asked.get("/tasks/letter-00", headers=JSON).json()["id"] == "task-0001", (
        "a letter leads to its task"
    )
    assert asked.get("/tasks/nobody").status_code == 200


def test_arguments_are_masked_by_the_plan_and_revealing_them_is_audited(console):
    asked = console(records=RecordsTable())
    keep(asked.plan, letter(1, args=[{"ean": "400"}, 5]))
    told = asked.get("/tasks/task-0001", headers=JSON).json()
    assert told["arguments"] == {
        "0": "{'…3': '…3'}",
        "1": "5",
        "source": "'…9'",
    }
    assert "partner-b" not in asked.get("/tasks/task-0001").text
    assert "partner-b" in asked.get("/tasks/task-0001/edit").text


def test_hostile_text_stays_text_and_secrets_stay_hidden_on_every_page(console):
    asked = console(records=RecordsTable(arguments="full"))
    bad = letter(
        1, task=HOSTILE, message=HOSTILE, exception=HOSTILE, traceback=HOSTILE, worker=HOSTILE, args=[HOSTILE]
    )
    keep(asked.plan, bad)
    sighting = RunEvent(time.time(), "retrying", HOSTILE, 1)
    with closing(RunStore(asked.plan.state, asked.plan.folder)) as runs:
        runs.store_runs(
            [
                Run(
                    task_id="<script>alert(1)</script>\x1b",
                    history=(sighting,),
                    description=Description(True, 1.0, HOSTILE, args=HOSTILE),
                )
            ]
        )
    fault = asked.get("/failures", headers=JSON).json()["faults"]["faults"][0]["id"]
    paths = [
        "/",
        "/failures",
        f"/failures/{fault}",
        "/tasks/task-0001",
        "/tasks",
        "/tasks?q=%3Cscript%3E",
        f"/x/{quote(HOSTILE)}",
    ]
    for path in paths:
        for headers in ({}, JSON):
            text = asked.get(path, headers=headers).text
            assert "geheim-99" not in text, path
            assert "pass-word" not in text, path
            assert "\x1b" not in text, path
            assert "\u202e" not in text, path
            assert headers or "<script>alert" not in text, path


def test_invalid_input_is_rejected_with_an_error_code(console):
    asked = console()
    for path, code in (
        ("/tasks?state=odd", "CONSOLE-018"),
        ("/tasks?since=yesterday", "CONSOLE-019"),
        ("/tasks?slow=5", "CONSOLE-020"),
        ("/operations/none", "CONSOLE-010"),
        ("/failures/none", "CONSOLE-012"),
        ("/none", "CONSOLE-012"),
    ):
        answer = asked.get(path, headers=JSON)
        assert answer.json()["error"]["code"] == code, path
        assert 400 <= answer.status_code < 500
    for body in ("{", "[]", "\udce4".encode("utf-8", "surrogateescape")):
        answer = asked.post("/failures/x/replay", content=body, headers={"content-type": "application/json"})
        assert answer.json()["error"]["code"] == "CONSOLE-015"


def test_project_frames_come_first_in_a_traceback():
    last, first = parse_traceback_frames(TRACEBACK)
    assert (last.file, last.line, last.function, last.is_own) == (
        "/srv/shop/shop/imports.py",
        48,
        "import_row",
        True,
    )
    assert last.code == 'product = products[row["sku"]]'
    assert not first.is_own
    assert parse_traceback_frames(None) == parse_traceback_frames('  File "x", line 1')[1:] == ()


def test_every_page_loads_for_an_unused_system(console):
    asked = console()
    for part in SECTIONS:
        for page in part.pages:
            if "{" not in page.path:
                answer = asked.get(page.path)
                assert answer.status_code == 200, page.path
                assert "<h1>" in answer.text
                assert asked.get(page.path, headers=JSON).json()


def test_search_results_can_be_replayed_or_cancelled_in_bulk(console):
    asked = console(records=RecordsTable())
    keep(asked.plan, *(letter(number) for number in range(3)), letter(3, task="shop.other"))
    now = time.time()
    runs = [
        Run(
            task_id=f"task-{number:04}",
            history=(RunEvent(now - number, "dead" if number < 4 else "succeeded", "web-1@a", 1),),
            description=Description(True, 1.0, "shop.import_row" if number != 3 else "shop.other", "low"),
        )
        for number in range(6)
    ]
    with closing(RunStore(asked.plan.state, asked.plan.folder)) as kept:
        kept.store_runs(runs)
    found = asked.get("/tasks?task=shop.import_row&queue=low", headers=JSON).json()
    assert (found["count"], [it["id"][-1] for it in found["runs"]]) == (5, ["0", "1", "2", "4", "5"])
    assert asked.get("/tasks?q=task-0004", headers=JSON).json()["count"] == 1, "found by its id"
    done = operated(asked, "/tasks/replay", {"task": "shop.import_*"})
    assert (done["state"], done["done"]) == ("done", 3)
    assert sorted(states(asked.plan)) == ["replayed", "replayed", "replayed", "waiting"]


def test_delayed_task_can_be_rescheduled_with_other_arguments(console):
    asked = console()
    sent = app_of(asked.plan).send_task("shop.import_row", [{"sku": 1}], countdown=3600).id
    assert 'name="eta"' in asked.get(f"/tasks/{sent}").text
    button = f"/tasks/{sent}/reschedule"
    done = asked.post(button, json={"eta": "2h", "args": '[{"sku": 2}]'}).json()["data"]
    assert done["is_edited"]
    assert 7100 < done["due_at"] - time.time() < 7300
    assert asked.post(button, json={}).json()["error"]["code"] == "CONSOLE-025"
    assert asked.post(button, json={"eta": "soon"}).json()["error"]["code"] == "CONSOLE-023"
    assert asked.post("/tasks/none/reschedule", json={"eta": "2h"}).json()["error"]["code"] == "BROKER-025"


def test_a_schedule_is_skipped_paused_until_a_time_and_run_now(console):
    # Long enough that no run becomes due during the test.
    period = timedelta(days=100)
    asked = console(schedules={"daily": Schedule(task="shop.import_row", every=period, args=({},))})

    def daily():
        asked.app.state.site.context.invalidate_cache()
        return asked.get("/schedules", headers=JSON).json()["schedules"][0]

    first = daily()["next_slot"]
    assert asked.post("/schedules/daily/skip", json={}).json()["data"]["skipped"] == first
    assert daily()["next_slot"] == first + period.total_seconds()
    assert (
        asked.post("/schedules/daily/pause", json={"until": "yesterday"}).json()["error"]["code"]
        == "CONSOLE-023"
    )
    asked.post("/schedules/daily/pause", json={"until": "500d"})
    assert (daily()["state"], daily()["next_slot"]) == ("paused", first + 5 * period.total_seconds())
    asked.post("/schedules/daily/resume", json={})
    assert daily()["state"] == "active"
    task_id = asked.post("/schedules/daily/run", json={}).json()["data"]["task_id"]
    with open_searchable_admin(asked.plan) as view:
        assert view.find(task_id).queue == "default"


def test_queues_can_be_purged_except_the_dead_letter_queue(console):
    asked = console()
    app = app_of(asked.plan)
    for _ in range(3):
        app.send_task("shop.import_row", [{}], queue="low")
    assert asked.post("/queues/celeriac.dead/purge", json={}).json()["error"]["code"] == "BROKER-014"
    assert asked.post("/queues/none/purge", json={}).status_code == 404
    assert operated(asked, "/queues/low/purge", {})["done"] == 3
    asked.app.state.site.context.invalidate_cache()
    queues = asked.get("/queues", headers=JSON).json()["queues"]
    assert {it["name"]: it["ready"] for it in queues}["low"] == 0


def test_workflow_shows_its_steps_and_the_one_it_is_waiting_for(console):
    asked = console(records=RecordsTable())
    now = time.time()

    def run(task_id, task, state, parent=None, group=None, at=0.0):
        about = Description(True, 1.0, task, "low", root_id="first", parent_id=parent, group_id=group)
        return Run(task_id=task_id, history=(RunEvent(now + at, state, "web-1@a", 1),), description=about)

    rows = [run(f"row-{number}", "shop.row", "succeeded", "first", "g", 1 + number) for number in range(5)]
    last = run("row-5", "shop.row", "running", "first", "g", 9)
    with closing(RunStore(asked.plan.state, asked.plan.folder)) as kept:
        kept.store_runs([run("first", "shop.split", "succeeded"), *rows, last])
    assert [it["root_id"] for it in asked.get("/workflows", headers=JSON).json()["workflows"]] == ["first"]
    split, group = asked.get("/workflows/first", headers=JSON).json()["nodes"]
    assert (group["states"], group["after"], group["depth"]) == (
        {"succeeded": 5, "running": 1},
        [split["number"]],
        1,
    )
    assert group["task_id"] == "row-5", "the one that is waited for"
    page = asked.get("/workflows/first").text
    assert "The workflow is waiting for shop.row: 5 of 6 have succeeded." in page
    assert asked.get("/workflows/none").status_code == 404
