"""A form acts once, however often it is submitted, and to whichever console process."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import unquote

import pytest

from celeriac.console.page import ActionResult, ConsoleSection
from celeriac.console.pages import SECTIONS
from celeriac.console.rendering import STATIC
from celeriac.errors import ConsoleError, ConsoleUnavailable

ACTIONS = [action for section in SECTIONS for action in section.actions]


@pytest.fixture
def consoles(console, monkeypatch):
    """`consoles(run)` returns the clients of two processes, in which every action is `run`."""

    def make(run, **plan):
        sections = [
            ConsoleSection(section.pages, [action._replace(run=run) for action in section.actions])
            for section in SECTIONS
        ]
        monkeypatch.setattr("celeriac.console.application.SECTIONS", sections)
        return console(**plan), console(**plan)

    return make


def submit(client, path="/queues/low/pause", page_id="page", **fields):
    form = {"csrf": "token", "_once": page_id, **fields}
    return client.post(path, data=form, headers={"cookie": "celeriac_csrf=token"})


def said(response):
    assert response.status_code == 303, response.text
    return unquote(response.cookies["celeriac_said"])


def counting(calls):
    def run(_, request):
        calls.append(request)
        return ActionResult(f"Action {len(calls)}.", "/", {"task_id": f"task-{len(calls)}"})

    return run


def test_every_route_acts_once_across_processes(consoles):
    calls = []
    first, second = consoles(counting(calls))
    for number, action in enumerate(ACTIONS, 1):
        path = re.sub(r"{\w+}", "name", action.path)
        assert said(submit(first, path)) == f"Action {number}."
        for client in (first, second):
            assert said(submit(client, path)).startswith(f"Action {number}. This form had already been")
    assert len(calls) == len(ACTIONS)


def test_no_form_can_pass_the_csrf_check_without_the_id_of_its_page():
    texts = [template.read_text() for template in (STATIC.parent / "templates").glob("*.html")]
    [macros] = [text for text in texts if "{{ csrf }}" in text]
    assert macros.count("{{ csrf }}") == 1
    assert 'value="{{ csrf }}">\n<input type="hidden" name="_once"' in macros


def test_another_page_or_other_input_acts_again(consoles):
    calls = []
    client, _ = consoles(counting(calls))
    submit(client)
    submit(client, page_id="reloaded")
    submit(client, until="2h")
    submit(client, "/queues/default/pause")
    assert len(calls) == 4


@pytest.mark.parametrize(
    ("path", "field"), [("/tasks/task/replay", "letter"), ("/tasks/task/tell", "releases")]
)
def test_same_button_acts_again_on_a_changed_state(consoles, path, field):
    calls = []
    client, _ = consoles(counting(calls))
    submit(client, path, **{field: "1"})
    submit(client, path, **{field: "2"})
    assert len(calls) == 2


def test_only_an_action_that_has_just_succeeded_is_green(console):
    client = console()
    for page_id, is_green in (("first", True), ("first", False), ("second", False)):
        response = submit(client, page_id=page_id)
        assert ('class="notice good flash"' in client.get(response.headers["location"]).text) == is_green


def test_api_request_with_an_id_acts_once(consoles):
    calls = []
    replies = [client.post("/send", json={"_once": "a"}).json() for client in consoles(counting(calls))]
    assert [(reply["ok"], reply["repeated"]) for reply in replies] == [(True, False), (True, True)]
    assert ([reply["data"] for reply in replies], len(calls)) == ([{"task_id": "task-1"}] * 2, 1)


def test_second_click_waits_for_the_running_action(consoles):
    started, may_finish = threading.Semaphore(0), threading.Event()

    def run(*_):
        started.release()
        assert may_finish.wait(60)
        return ActionResult("Paused.", "/")

    first, second = consoles(run)
    with ThreadPoolExecutor(3) as pool:
        clicks = [pool.submit(submit, first)]
        assert started.acquire(timeout=60)
        clicks += [pool.submit(submit, client) for client in (first, second)]
        may_finish.set()
    assert all(said(click.result()).startswith("Paused.") for click in clicks)
    assert not started.acquire(blocking=False)


@pytest.mark.parametrize(("kind", "tries"), [(ConsoleError, 3), (ConsoleUnavailable, 1)])
def test_refused_form_can_be_tried_again_but_one_in_doubt_cannot(consoles, monkeypatch, kind, tries):
    monkeypatch.setattr("celeriac.control.actions.submissions._WAIT_S", 0)
    calls = []

    def run(*_):
        calls.append(None)
        raise kind("CONSOLE-011", "It failed.")

    first, second = consoles(run)
    assert all(submit(client).status_code >= 400 for client in (first, first, second))
    assert len(calls) == tries


def test_form_acts_once_while_the_store_is_unavailable(consoles, tmp_path):
    calls = []
    client, _ = consoles(counting(calls), coordination=f"redis+socket://{tmp_path}/missing.sock")
    assert said(submit(client)) == "Action 1."
    assert said(submit(client)).startswith("Action 1.")
