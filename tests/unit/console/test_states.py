"""People read one word for each state, and can tell what is hidden."""

import html
import re
import time
from pathlib import Path

import pytest

from applications.console import app_of, keep, letter, press, record
from celeriac.cli import runs as runs_commands
from celeriac.cli.runs import _print_run_update
from celeriac.control.explaining.why import explain
from celeriac.control.history import History, candidate_states
from celeriac.history.conversion import label_masked_values, mask_arguments_for_storage
from celeriac.pending.states import LIFECYCLE, OTHER_NAMES, state_word
from celeriac.plan import Records
from celeriac.records import RUN_STATES, Description, EventDetail, Run, RunEvent, RunFilter
from support.waiting import eventually

JSON = {"accept": "application/json"}


def run(task_id, *states, detail=None, **description):
    now = time.time() - 100
    history = (RunEvent(now + n, state, "web-1@host", 1, detail=detail) for n, state in enumerate(states))
    described = Description(True, 1.0, "shop.import_row", **description)
    return Run(task_id=task_id, history=tuple(history), description=described)


def details(client, task_id):
    section = client.get(f"/tasks/{task_id}").text.partition(">Details<")[2].partition("</dl>")[0]
    rows = re.findall(r"<dt>(.*?)</dt><dd.*?>(.*?)</dd>", section)
    return {name: re.sub("<.*?>", "", value) for name, value in rows}


def test_the_glossary_has_the_states_of_the_source():
    page = (Path(__file__).parents[3] / "docs/reference/glossary.md").read_text()
    table = page.partition("## Task states")[2].partition("\n## ")[0]
    rows = [row.split("|") for row in table.splitlines() if row.startswith("| `")]
    listed = [(row[1].strip(" `"), tuple(re.findall(r"`(\w+)`", row[3]))) for row in rows]
    assert listed == [(state, OTHER_NAMES.get(state, ())) for state in LIFECYCLE]
    assert {state_word(state) for state in RUN_STATES} <= set(LIFECYCLE)
    assert set(runs_commands.STATES) == {*LIFECYCLE, *RUN_STATES} - {"staged"}


def test_a_page_shows_one_state_and_json_keeps_every_fact(console):
    client = console(records=Records())
    record(client.plan, run("task-0001", "running"))
    keep(client.plan, letter(1))
    app_of(client.plan).backend.mark_as_failure("task-0001", KeyError("sku"))
    shown = details(client, "task-0001")
    assert shown["state"] == "dead" and "ran" in shown
    assert not shown.keys() & {"result", "history", "attempts", "error"}
    assert client.get("/tasks/task-0001", headers=JSON).json()["facts"].keys() >= {"result", "history"}
    client.post("/tasks/task-0001/discard", json={})
    assert details(client, "task-0001")["state"] == "failed"
    assert "Its state is" not in client.get("/tasks/task-0001").text


def test_stores_that_report_different_outcomes_are_named(console):
    client = console(records=Records())
    app = app_of(client.plan)
    record(client.plan, run("twice", "running", "failed"), run("behind", "running"))
    for task_id in ("twice", "behind"):
        app.backend.store_result(task_id, 1, "SUCCESS")
    assert "Its state is succeeded, but the history has it as failed." in client.get("/tasks/twice").text
    assert explain(client.plan, app, "behind").disagreement is None


def test_runs_are_selected_by_the_word_that_is_shown_and_by_the_recorded_name(console, capsys):
    client = console(records=Records())
    record(
        client.plan,
        run("blocked", "returned", detail=EventDetail(blocked="rate")),
        run("ready", "returned"),
        run("later", "received", eta=time.time() + 3600),
        run("retry", "retrying"),
        run("reserved", "received"),
        run("rejected", "rejected"),
        run("task-0001", "running"),
        run("task-0002", "running"),
    )
    keep(client.plan, letter(1), letter(2))
    client.post("/tasks/task-0002/discard", json={})
    expected = {
        "blocked": {"blocked"},
        "ready": {"ready"},
        "returned": {"blocked", "ready"},
        "scheduled": {"later", "retry"},
        "retrying": {"retry"},
        "reserved": {"reserved"},
        "failed": {"rejected", "task-0002"},
    }
    history = History(client.plan)
    for state, ids in expected.items():
        found = history.page_in_states(RunFilter(states=candidate_states([state])), [state], 10)
        assert {each.run.task_id for each in found} == ids, state
    _print_run_update(history, history.get("task-0002"), as_json=False)
    assert capsys.readouterr().out.split()[1] == "failed", "`runs --follow` uses the same word"
    history.close()


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ("{'customer': '…10', 'n': 7}", "{'customer': <hidden>, 'n': 7}"),
        ("('…1025'", "(<hidden> <shortened>"),
        ("(1, 2, …", "(1, 2,  <shortened>"),
        ("('…', …, '')", "(<hidden>, <hidden>, '')"),
        ("…", "<hidden>"),
        ("source='…9'", "source=<hidden>"),
        ("('wait …, then go', \"'…10'\")", "('wait …, then go', \"'…10'\")"),
        (mask_arguments_for_storage(repr(("x" * 5000,)), "redacted"), "(<hidden> <shortened>"),
    ],
)
def test_hidden_and_shortened_values_say_so(stored, shown):
    assert label_masked_values(stored) == shown


@pytest.mark.parametrize(("args", "is_shortened"), [("({'ean': 400}, 7)", False), ("(400, 7, 8…", True)])
def test_list_says_exactly_which_arguments_were_shortened(console, args, is_shortened):
    client = console(records=Records(arguments="full"))
    record(client.plan, run("done", "succeeded", args=args))
    assert ("<shortened>" in html.unescape(client.get("/tasks?state=succeeded").text)) == is_shortened


def test_pages_label_the_marks_that_json_keeps(console):
    client = console(records=Records())
    record(
        client.plan, run("done", "succeeded", detail=EventDetail(result="'…4'"), kwargs="{'customer': '…10'}")
    )
    keep(client.plan, letter(1))
    (group,) = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    for path in ("/tasks?state=succeeded", "/tasks/done", "/tasks/task-0001", f"/failures/{group['id']}"):
        text = html.unescape(client.get(path).text)
        assert "<hidden>" in text and not re.search(r"…\d", text), path
        assert re.search(r"'…\d", client.get(path, headers=JSON).text), path
    assert not re.search(r"…\d", client.get(f"/failures/{group['id']}/edit").text)


def test_a_next_step_is_a_button_where_one_exists(console):
    client = console()
    app = app_of(client.plan)
    first = app.send_task("shop.other")
    keep(client.plan, letter(1, group_id="import"))
    assert "celeriac dead show" in client.get("/tasks/import", headers=JSON).json()["next_step"]
    page = client.get("/tasks/import").text
    assert 'class="button" href="/tasks/letter-0001"' in page and "celeriac dead" not in page
    assert "start a worker" in client.get(f"/tasks/{first.id}").text
    client.post("/queues/default/pause", json={})
    page = client.get(f"/tasks/{first.id}").text
    assert "/queues/default/resume" in page and "celeriac resume" not in page


def test_the_button_leads_to_a_letter_whose_id_needs_quoting_in_a_shell(console):
    client = console()
    keep(client.plan, letter(1, id="it's", group_id="import"))
    assert 'class="button" href="/tasks/it%27s"' in client.get("/tasks/import").text


def test_a_search_for_failed_tasks_offers_to_replay_the_dead_ones(console):
    client = console(records=Records())
    record(client.plan, run("task-0001", "running"), run("task-0002", "running"))
    keep(client.plan, letter(1), letter(2))

    def tabs():
        return re.findall(r'href="\?state=\w+">([^<]*)<', client.get("/tasks").text)

    assert tabs() == ["dead 2"]
    record(client.plan, run("broken", "failed"))
    client.app.state.site.context.invalidate_cache()
    assert tabs() == ["failed or dead 3", "dead 2"]
    for query in ("search=state:failed", "search=since:1h+import_row", "state=dead"):
        assert "Replay 2 dead tasks matching" in client.get(f"/tasks?{query}").text, query
    operation = client.post("/tasks/replay", json={"state": "failed"}).json()["at"]
    eventually(lambda: client.get(operation, headers=JSON).json()["done"] == 2)


def test_the_last_hour_of_one_error_is_replayed_with_a_button(console):
    client = console()
    keep(client.plan, letter(1), letter(2, died_at=time.time() - 7200))
    (group,) = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    path = f"/failures/{group['id']}"
    assert f'href="{path}"' in client.get("/").text
    press(client, client.get(path).text, "Replay last hour")
    eventually(
        lambda: [it["task_id"] for it in client.get(path, headers=JSON).json()["tasks"]] == ["task-0002"]
    )
    assert "Replay last hour" not in client.get(path).text
