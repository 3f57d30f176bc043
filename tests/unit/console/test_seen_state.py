"""A form carries the state that its user has seen, and does not overwrite a newer one."""

import html
import re

import pytest

from applications.console import app_of, keep, letter
from celeriac.console.pages import SECTIONS
from celeriac.plan import Policy, Records

JSON = {"accept": "application/json"}
STATE_FIELDS = {"seen", "as_of", "letter", "replaces", "slot", "event"}
#: The actions that can overwrite nothing, each with the reason.
STATELESS = {
    "adds something new": [
        "/send",
        "/tasks/{task}/rerun",
        "/schedules/{schedule}/run",
        "/schedules/{schedule}/backfill",
    ],
    "its path names one thing, which can only end": [
        "/tasks/{task}/cancel",
        "/tasks/{task}/abandon",
        "/workflows/{root}/cancel",
        "/pauses/{pause}/resume",
        "/operations/{operation}/stop",
        "/operations/{operation}/replay",
        "/workers/{worker}/drain",
    ],
    "adds to whatever is there": [
        "/workers/{worker}/grow",
        "/workers/{worker}/shrink",
        "/pools/{pool}/grow",
        "/pools/{pool}/shrink",
        "/events/enable",
    ],
}


def read_form(client, page, action):
    text = client.get(page).text
    form = text[text.index(f'action="{action}"') :].partition("</form>")[0]
    return {name: html.unescape(value) for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', form)}


def test_every_action_takes_the_state_that_was_seen_or_needs_none():
    actions = [action for section in SECTIONS for action in section.actions]
    without = {action.path for action in actions if STATE_FIELDS.isdisjoint(action.fields)}
    assert without == {path for paths in STATELESS.values() for path in paths}


QUEUE, SCHEDULE, LIMIT = "/queues/low", "/schedules/report", "/limits/shop.%2A/change"
PAUSE_TASK = {"kind": "task", "name": "shop.*"}


@pytest.mark.parametrize(
    ("page", "action", "typed", "before", "colleague"),
    [
        ("/queues", f"{QUEUE}/pause", {"until": "1h"}, [], [(f"{QUEUE}/pause", {})]),
        (
            "/queues",
            f"{QUEUE}/resume",
            {},
            [f"{QUEUE}/pause"],
            [(f"{QUEUE}/resume", {}), (f"{QUEUE}/pause", {})],
        ),
        (QUEUE, f"{QUEUE}/resume", {}, [f"{QUEUE}/pause"], [(f"{QUEUE}/pause", {"until": "1h"})]),
        ("/limits", "/pauses", PAUSE_TASK | {"until": "1h"}, [], [("/pauses", PAUSE_TASK)]),
        ("/limits", LIMIT, {"concurrency": "3"}, [], [(LIMIT, {"concurrency": 1})]),
        (SCHEDULE, f"{SCHEDULE}/pause", {"until": "1h"}, [], [(f"{SCHEDULE}/pause", {})]),
        (
            SCHEDULE,
            f"{SCHEDULE}/resume",
            {},
            [f"{SCHEDULE}/pause"],
            [(f"{SCHEDULE}/resume", {}), (f"{SCHEDULE}/pause", {})],
        ),
        (SCHEDULE, f"{SCHEDULE}/unskip", {}, [f"{SCHEDULE}/skip"], [(f"{SCHEDULE}/skip", {})]),
        (
            "/tasks/later",
            "/tasks/later/reschedule",
            {"eta": "3h"},
            [],
            [("/tasks/later/reschedule", {"eta": "2h"})],
        ),
    ],
)
@pytest.mark.sampled(one_in=3)
def test_stale_form_is_refused_and_a_current_one_acts(console, page, action, typed, before, colleague):
    client = console(tasks={"shop.*": Policy(concurrency=2)})
    app_of(client.plan).send_task("shop.other", task_id="later", countdown=3600)
    client.post("/schedules", json={"name": "report", "task": "shop.import_row", "every": "1d", "args": [1]})
    for path in before:
        assert client.post(path, json={}).status_code == 200
    stale = read_form(client, page, action)
    for path, fields in colleague:
        assert client.post(path, json=fields).status_code == 200
    refused = client.post(action, data=stale | typed)
    assert (refused.status_code, "CONSOLE-301" in refused.text) == (400, True)
    if f'action="{action}"' in refused.text:
        assert client.post(action, data=read_form(client, page, action) | typed).status_code == 303


def test_search_matches_neither_frames_nor_the_lengths_of_hidden_strings(console):
    client = console(records=Records())
    keep(client.plan, letter(1, args=["x" * 48]), letter(2, message="no row 48"))
    found = client.get("/tasks?q=import+48", headers=JSON).json()["runs"]
    assert [run["id"] for run in found] == ["task-0002"]


def test_large_group_says_that_its_newest_message_is_not_the_only_one(console):
    client = console()
    keep(client.plan, letter(0, message="odd"), *(letter(number) for number in range(1, 133)))
    assert "and other messages" in client.get("/failures").text


@pytest.mark.parametrize(
    ("path", "body", "code"),
    [
        ("/tasks/cancel", r'{"q": "\ud83d"}', "CONSOLE-015"),
        ("/send", r'{"task": "shop.import_row", "kwargs": {"\ud83d": 1}}', "CONSOLE-015"),
        ("/queues/low/pause", '{"until": "9999-12-31T23:59:59-23:00"}', "CONSOLE-023"),
    ],
)
def test_unusable_input_has_a_code(console, path, body, code):
    response = console().post(path, content=body, headers={"content-type": "application/json"})
    assert response.json()["error"]["code"] == code


def test_unexpected_exception_has_a_code_and_no_message(console, monkeypatch):
    monkeypatch.setattr("celeriac.console.pages.queues.pause_target", lambda *_: int("private"))
    client = console()
    client._transport.raise_server_exceptions = False
    response = client.post("/queues/low/pause", json={})
    assert (response.status_code, response.json()["error"]["code"]) == (500, "CONSOLE-302")
    assert "private" not in response.text
