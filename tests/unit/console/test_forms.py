"""A form that a button opens comes back with the user's input if the action is rejected."""

import html
import re
import time

import pytest

from applications.console import app_of, keep, letter
from celeriac.control.access.audit import read_audit_log
from celeriac.control.deadletters.replayer import DeadLetterReplayer
from celeriac.deadletters import CallEdit
from celeriac.plan import Console, Policy, Schedule
from support.waiting import eventually

pytestmark = pytest.mark.sampled(one_in=3)

JSON = {"accept": "application/json"}


def submit(client, page, label, **typed):
    form = page[page.index(f">{label}…</summary>") :].partition("</form>")[0]
    fields = {name: html.unescape(value) for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', form)}
    return client.post(re.findall(r'action="([^"]*)"', form)[0], data=fields | typed)


def open_form(response):
    (form,) = re.findall(r'<details class="confirm"[^>]* open>.*?</form>', response.text, re.DOTALL)
    return html.unescape(form)


def test_invalid_rate_is_reported_in_its_form(console):
    client = console(tasks={"shop.*": Policy(rate="9/s", concurrency=2)})
    rejected = submit(client, client.get("/limits").text, "Change", rate="fast", concurrency="3")
    assert rejected.status_code == 400
    assert "<h1>Limits</h1>" in rejected.text
    form = open_form(rejected)
    assert 'name="rate" value="fast"' in form
    assert 'name="concurrency" value="3"' in form
    assert 'role="alert"' in form
    assert submit(client, rejected.text, "Change", rate="1/s").headers["location"] == "/limits"


def test_form_comes_back_on_the_page_of_an_id_with_special_characters(console):
    client = console()
    app_of(client.plan).send_task("shop.other", task_id="a/b?c=d", countdown=3600)
    page = client.get("/tasks/a%2Fb%3Fc%3Dd").text
    assert "is not a duration or a time" in open_form(submit(client, page, "Reschedule", eta="soon"))


@pytest.mark.parametrize(
    ("origin", "place"),
    [
        ({"_page": "//elsewhere.example"}, "<h1>"),
        ({"_page": "/audit"}, 'id="refusal"'),
        ({"_form": "gone"}, 'id="refusal"'),
    ],
)
def test_error_is_shown_although_its_form_is_gone(console, origin, place):
    client = console(tasks={"shop.*": Policy(rate="9/s")})
    rejected = submit(client, client.get("/limits").text, "Change", rate="fast", **origin)
    assert rejected.status_code == 400
    assert re.search(f"{place}.*fast", rejected.text)


def test_error_of_a_backfill_stays_in_its_form_and_names_no_flag(console):
    client = console(
        schedules={"s": Schedule(task="shop.import_row", args=(1,), cron="0 9 * * *", overlap="skip")}
    )
    client.get("/schedules/s")
    fields = {"from": "2020-01-01", "to": "2020-01-03", "_page": "/schedules/s", "_form": "backfill"}
    page = client.post("/schedules/s/backfill", data={**fields, "csrf": client.cookies["celeriac_csrf"]}).text
    assert re.search('id="backfill-error".*Fix: send one occurrence at a time. .*SCHED-014', page)
    assert 'name="to" value="2020-01-03"' in page


def test_mistyped_filter_keeps_the_search_box(console):
    response = console().get("/tasks", params={"search": "state:ded"})
    assert response.status_code == 400
    assert 'name="search" value="state:ded"' in response.text


@pytest.mark.parametrize("name", [".", "..", "..."])
def test_name_of_dots_has_a_page(console, name):
    client = console()
    fields = {"name": name, "task": "shop.import_row", "args": [1], "every": "1h"}
    path = client.post("/schedules", json=fields).json()["at"]
    assert client.get(path, headers=JSON).json()["schedule"]["name"] == name
    assert f'/set-schedule?name={name}"' in client.get(path).text


@pytest.mark.parametrize("text", ["1 minute", "1 min", "2mins", "1 h", "now"])
def test_time_in_words_or_in_the_current_minute_is_not_tomorrow(console, text):
    client = console()
    app_of(client.plan).send_task("shop.other", task_id="a", countdown=86400)
    eta = time.strftime("%H:%M", time.localtime(time.time() + 30)) if text == "now" else text
    due_at = client.post("/tasks/a/reschedule", json={"eta": eta}).json()["data"]["due_at"]
    assert due_at < time.time() + 3601


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        ("/tasks/task-0001/discard", "/tasks/task-0001/replay", "discarded letter letter-0001"),
        ("/tasks/task-0001/replay", "/tasks/task-0001/discard", "replayed letter letter-0001"),
        ("/queues/low/pause", "/queues/low/pause", "paused queue low"),
        ("/schedules/s/delete", "/schedules/s/pause", "deleted schedule s"),
    ],
)
def test_overtaken_action_says_who_did_what(console, first, second, said):
    client = console(console=Console(auth="ann:secret-1,bo:secret-2"))
    keep(client.plan, letter(1), letter(2))
    client.auth = ("ann", "secret-1")
    client.post("/schedules", json={"name": "s", "task": "shop.import_row", "args": [1], "every": "1h"})
    assert client.post(first, json={}).status_code == 200
    client.post("/tasks/task-0002/replay", json={})
    client.auth = ("bo", "secret-2")
    assert f"User ann {said} " in client.post(second, json={}).text
    assert "Signed in as bo" in client.get("/queues").text


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/queues/low/pause", {}),
        ("/pauses", {"kind": "task", "name": "shop.import_row"}),
        ("/schedules/s/pause", {}),
    ],
)
def test_pause_says_that_it_has_changed_the_end_of_an_earlier_one(console, path, fields):
    client = console(console=Console(auth="ann:secret-1,bo:secret-2"))
    client.auth = ("ann", "secret-1")
    client.post("/schedules", json={"name": "s", "task": "shop.import_row", "args": [1], "every": "1h"})
    assert client.post(path, json=fields).json()["said"].startswith("Paused ")
    client.auth = ("bo", "secret-2")

    said = client.post(path, json={**fields, "until": "1h"}).json()["said"]

    assert "was already paused. The pause now ends in " in said
    assert "User ann paused " in said


def test_discard_spares_a_failure_that_its_form_has_not_shown(console):
    client = console()
    keep(client.plan, letter(1))
    stale = client.get("/tasks/task-0001").text
    client.post("/tasks/task-0001/replay", json={})
    keep(client.plan, letter(2, task_id="task-0001", died_at=time.time(), generation=1))

    refusal = submit(client, stale, "Discard").text

    assert "CONSOLE-049" in refusal
    assert submit(client, refusal, "Discard").status_code == 303


def test_timeline_names_the_task_that_an_edit_has_replaced(console):
    client = console()
    keep(client.plan, letter(1, task="shop.former", args=[1], kwargs={"source": "a"}))

    assert client.post("/tasks/task-0001/replay", json={"task": "shop.import_row"}).status_code == 200

    assert "Task changed from shop.former to shop.import_row" in client.get("/tasks/task-0001").text


def test_replay_of_an_emptied_group_says_who_has_replayed_it(console):
    client = console(console=Console(auth="ann:secret-1,bo:secret-2"))
    keep(client.plan, letter(1))
    client.auth = ("ann", "secret-1")
    (group,) = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    path = f"/failures/{group['id']}/replay"
    client.post(path, json={})
    eventually(lambda: read_audit_log(client.plan))
    client.auth = ("bo", "secret-2")
    assert "User ann replayed " in client.post(path, json={}).json()["said"]


def test_loser_of_two_replays_of_a_group_is_told_that_it_was_overtaken(console, monkeypatch):
    client = console()
    keep(client.plan, letter(1))
    (group,) = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    send = DeadLetterReplayer.send

    def send_after_another_replay(replayer, selection, **options):
        list(send(replayer, selection))
        return send(replayer, selection, **options)

    monkeypatch.setattr(DeadLetterReplayer, "send", send_after_another_replay)

    page = client.post(f"/failures/{group['id']}/replay", json={}).json()["at"]

    eventually(lambda: "Another action had already replayed or discarded 1 task" in client.get(page).text)


def test_added_key_is_trimmed_and_keeps_its_other_value(console):
    client = console(tasks={"shop.*": Policy(key="source", rate="9/s", concurrency=2)})
    for typed in ({"key": "41", "rate": "1/s"}, {"key": "41 ", "concurrency": "5"}):
        assert submit(client, client.get("/limits").text, "Add key", **typed).status_code == 303
    assert "CONSOLE-983" in submit(client, client.get("/limits").text, "Add key", key="41").text
    (group,) = client.get("/limits", headers=JSON).json()["groups"]
    assert [(it["key"], it["own_rate"], it["own_concurrency"]) for it in group["parts"]] == [("41", "1/s", 5)]


def test_pause_of_an_unused_key_says_so(console):
    reply = console().post("/pauses", json={"kind": "key", "name": "acme"}).json()
    assert (reply["ok"], reply["said"]) == (False, 'Paused key "acme". No task with this key was found.')


def test_discard_spares_an_edit_that_its_form_has_not_shown(console):
    client = console()
    keep(client.plan, letter(1))
    stale = client.get("/tasks/task-0001").text
    client.app.state.site.context.letters.edit("letter-0001", CallEdit(args=[{"sku": 1}]))
    refusal = submit(client, stale, "Discard").text
    assert "CONSOLE-981" in refusal
    assert submit(client, refusal, "Discard").status_code == 303


def test_schedule_is_deleted_only_as_it_was_shown_and_an_edit_names_its_skip(console):
    client = console()
    fields = {"name": "s", "task": "shop.import_row", "args": [1], "every": "1h"}
    client.post("/schedules", json=fields)
    stale = client.get("/schedules/s").text
    client.post("/schedules/s/skip", json={})
    assert (
        "It will skip the run at" in client.post("/schedules", json=fields | {"every": "61m"}).json()["said"]
    )
    refusal = submit(client, stale, "Delete").text
    assert "CONSOLE-984" in refusal
    assert submit(client, refusal, "Delete").status_code == 303
    assert "Asia/Tokyo" in client.post("/schedules", json=fields | {"timezone": "Tokyo"}).text


@pytest.mark.full
@pytest.mark.parametrize(("text", "delay_s"), [("now", 0), ("1h30m", 5400), ("1h 30m", 5400)])
def test_task_is_rescheduled_to_now_or_by_several_units(console, text, delay_s):
    client = console()
    app_of(client.plan).send_task("shop.other", task_id="a", countdown=86400)
    before = time.time()
    due_at = client.post("/tasks/a/reschedule", json={"eta": text}).json()["data"]["due_at"]
    assert before - 1 <= due_at - delay_s <= time.time()


def test_viewer_reads_outcomes_and_refusals_in_the_audit_log(console):
    client = console(console=Console(auth="ann:word-1,vic:word-2", roles={"ann": "admin"}))
    client.auth = ("ann", "word-1")
    client.post("/pauses", json={"kind": "key", "name": "zoe"})
    client.post("/tasks/replay", json={"q": "zoe"})
    eventually(lambda: read_audit_log(client.plan)[1:])
    client.auth = ("vic", "word-2")
    client.post("/queues/low/pause", json={})
    assert [entry["outcome"] for entry in client.get("/audit", headers=JSON).json()["entries"]] == [
        "refused, because the user lacks the permission",
        "0 of 0 tasks, 0 failures",
        "paused",
    ]
