"""A card's link and buttons cover the calls that it counts, and an action that matches nothing says so."""

from contextlib import closing

import pytest
from celery import chord
from starlette.testclient import TestClient

from applications.console import keep, letter, relax_timeouts, standalone_console
from applications.inline_shop import Shop
from celeriac.control.access.audit import read_audit_log
from celeriac.control.acting import ROLES, Actor
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.control.policies.pausing import pause
from celeriac.deadletters import CallEdit
from celeriac.errors import CeleriacError
from celeriac.plan import Policy, Records
from celeriac.records import LetterFilter
from celeriac.runtime import System
from support.waiting import eventually

JSON = {"accept": "application/json"}


@pytest.fixture
def shop(tmp_path, monkeypatch):
    relax_timeouts(monkeypatch)
    monkeypatch.setattr("celeriac.doctor.rules.waiting._LONG_BLOCKED_S", 0.0)
    shop = Shop(
        tmp_path, Policy(key="key", concurrency=1, ordered=True), Policy(key="key"), records=Records()
    )
    operator = Actor("ole", "console", ROLES["operator"])
    with (
        TestClient(standalone_console(shop.plan, shop.app, lambda _: operator)) as shop.console,
        closing(DeadLetterService(System.loaded(shop.plan, shop.app))) as shop.letters,
    ):
        yield shop


@pytest.mark.full
def test_each_card_lists_and_fixes_only_its_own_calls(shop):
    def find_cards():
        problems = shop.console.get("/", headers=JSON).json()["problems"]
        found = {it["title"]: it for problem in problems for it in (problem, *problem["related"])}
        cards = [next((found[title] for title in found if text in title), None) for text in titles]
        return all(cards) and cards

    def listed(card):
        return {run["id"] for run in shop.console.get(card["calls"], headers=JSON).json()["runs"]}

    def press(card, label):
        (button,) = (it for it in card["buttons"] if it["label"] == label)
        assert shop.console.post(button["path"], json=button["fields"]).is_success

    pause(System.loaded(shop.plan, shop.app), ["key:zoe.private", "key:other"])
    shop.a.delay(1, "ann", True)
    behind = {shop.a.delay(number, "ann").id for number in (2, 3)}
    paused = {shop.b.delay(4, "zoe.private").id}
    parts = {it.id for it in chord([shop.b.si(5, "k", True), shop.b.si(6, "k", True)], shop.b.si(7))().parent}
    shop.b.delay(8, "k", True)
    shop.work()
    shop.letters.record_queued_letters()
    titles = ("earlier call's dead letter", "key is paused", "dead part")
    stopped, pausing, waiting = eventually(find_cards, within=60)

    assert (listed(stopped), listed(pausing), listed(waiting)) == (behind, paused, parts)
    assert "zoe.private" not in repr(pausing)
    press(pausing, "Resume key")
    press(waiting, "Replay")
    eventually(lambda: shop.letters.count(LetterFilter(states=("replayed",))) == 2)
    assert sorted(shop.work(lambda: len(shop.ran) == 7)) == [1, 4, 5, 5, 6, 6, 8]


def test_pause_must_match_a_task(shop):
    shop.task(shop.b.run, name="shop.mail.send")
    shop.app.send_task("remote.render")
    for name, fix in (("send", "shop.mail.send"), ("shop.mail.sned", "shop.mail.send"), ("x.*", "full name")):
        error = shop.console.post("/pauses", json={"name": name}).json()["error"]
        assert (error["code"], fix in error["fix"]) == ("FLOW-650", True)
    for name in ("shop.mail.send", "shop.*", "remote.render"):
        assert shop.console.post("/pauses", json={"name": name}).json()["said"].startswith("Paused")


def test_edit_is_refused_if_the_app_would_refuse_the_call(shop):
    keep(shop.plan, letter(1, task="a", queue=shop.plan.default_queue, args=[1], kwargs={"key": "k"}))
    for change in (CallEdit(task="c"), CallEdit(values=(("kwargs.colour", 1),))):
        with pytest.raises(CeleriacError, match="LETTER-022"):
            shop.letters.edit("letter-0001", change)
    assert shop.console.post("/tasks/task-0001/replay", json={"args": "", "kwargs": ""}).is_success
    assert shop.work() == [None]


def test_refused_edit_is_not_audited_as_a_replay(shop):
    keep(shop.plan, letter(1, task="a", queue=shop.plan.default_queue, args=[1], kwargs={"key": "k"}))

    outcome = shop.letters.replay(["letter-0001"], change=CallEdit(task="c"))

    assert (outcome.done, len(outcome.failed)) == ((), 1)
    assert {entry.verb for entry in read_audit_log(shop.plan, 10)} == {"edit"}


def test_loser_of_two_bulk_replays_has_no_errors(shop, monkeypatch):
    keep(shop.plan, *(letter(number, task="b", args=[1], kwargs={"key": "k"}) for number in range(3)))
    order = DeadLetterService.order_for_replay

    def let_another_go_first(service, ids):
        shop.letters.replay(ids[:2])
        return order(service, ids)

    monkeypatch.setattr(DeadLetterService, "order_for_replay", let_another_go_first)
    path = shop.console.post("/tasks/replay", json={"state": "dead"}).json()["at"]
    page = eventually(lambda: "Replayed 1 of 3" in (text := shop.console.get(path).text) and text)
    assert "had already replayed or discarded 2 tasks" in page
    assert "occurred" not in page
