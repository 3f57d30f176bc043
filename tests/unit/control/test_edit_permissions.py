"""What an edit or a replay needs, and what it leaves in the audit log."""

from contextlib import closing
from datetime import timedelta

import pytest
from starlette.testclient import TestClient

from applications.console import relax_timeouts, standalone_console
from applications.inline_shop import Shop
from celeriac import Operator
from celeriac.control.access.audit import read_audit_log
from celeriac.control.access.privacy import PrivacyRules
from celeriac.control.acting import ROLES, Actor, acting_as
from celeriac.control.actions.steps import tell_event
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.deadletters import CallEdit
from celeriac.errors import NotAllowed
from celeriac.message.description import TaskDescription
from celeriac.plan import Console, Records, Schedule
from celeriac.records import LetterFilter
from celeriac.runtime import System

OPERATOR = Actor("ole", "console", ROLES["operator"])


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path, records=Records())


@pytest.fixture
def letters(shop):
    shop.a.delay({"price": 12, "to": {"ann@example.org": 1}}, fails=True)
    shop.b.delay(1, fails=True)
    shop.work()
    with closing(DeadLetterService(System.loaded(shop.plan, shop.app))) as service:
        service.record_queued_letters()
        yield service


def test_changing_the_task_needs_the_permission_to_send(shop, letters):
    ids = letters.matching(LetterFilter(task="a"))
    with acting_as(OPERATOR):
        with pytest.raises(NotAllowed, match="may not send new tasks"):
            letters.edit(ids[0], CallEdit(task="b"))
        with pytest.raises(NotAllowed, match="may not send new tasks"):
            letters.replay(ids, change=CallEdit(task="b"))
        assert [entry.failed for entry in read_audit_log(shop.plan)] == [True, True]
        assert letters.edit(ids[0], CallEdit(task="a", kwargs={})).task == "a"


def test_audit_log_names_the_tasks_and_paths_of_an_edit(shop, letters):
    (letter,) = letters.matching(LetterFilter(task="a"))
    letters.edit(letter, CallEdit(task="b", args=[{"price": 5000, "to": {"ann@example.org": 2}}]))
    expected = "done; changed task: a to b; changed arguments: args.0.price, args.0.to"
    assert read_audit_log(shop.plan)[0].outcome == expected


def test_audit_log_names_the_replayed_tasks(shop, letters):
    letters.replay(letters.matching(LetterFilter()))
    summary, _, tasks = read_audit_log(shop.plan)[0].outcome.partition("; tasks: ")
    assert (summary, sorted(tasks.split(", "))) == ("replayed 2 letters", ["a", "b"])


def test_audit_log_has_the_decision_of_an_approval_without_its_data(shop):
    tell_event(shop.plan, shop.app, "approval", "7", {"approved": False, "acme": 300})
    assert read_audit_log(shop.plan)[0].outcome.endswith("value: {'approved': False}")


@pytest.mark.parametrize(("role", "sees_numbers"), [("viewer", False), ("admin", True)])
def test_numbers_need_the_permission_to_reveal(shop, role, sees_numbers):
    rules = PrivacyRules(System.loaded(shop.plan, shop.app), Actor("", may=ROLES[role]))
    described = TaskDescription(args="(300,)", kwargs="{'price': 19.99}")
    for shown in (rules.format_recorded_call("a", described), repr(rules.visible(described, "a"))):
        assert ("300" in shown, "19.99" in shown) == (sees_numbers, sees_numbers)
    assert rules.searches_arguments == sees_numbers


def test_forms_hide_numbers_and_keep_them_when_they_are_sent_back(tmp_path, monkeypatch):
    relax_timeouts(monkeypatch)
    console = Console(auth="ole:word", roles={"ole": "operator, schedule"})
    shop = Shop(tmp_path, records=Records(), console=console)
    order = {"price": 48151.5, "count": 1}
    task_id = shop.a.delay(order, fails=True).id
    shop.work()
    operator = Operator(shop.app)
    operator.dead_letters()
    operator.set_schedule("daily", Schedule(task="a", every=timedelta(days=1), args=(order,)))
    application = standalone_console(shop.plan, shop.app)
    with closing(application.state.site):
        client = TestClient(application)
        client.auth = ("ole", "word")
        for path in (f"/tasks/{task_id}/edit", "/set-schedule?name=daily"):
            page = client.get(path, headers={"accept": "text/html"})
            assert "price" in page.text
            assert "48151.5" not in page.text
        edited = [{"price": "***", "count": 2}]
        client.post(f"/tasks/{task_id}/replay", json={"args": edited, "kwargs": {}}).raise_for_status()
        form = {"name": "daily", "task": "a", "every": "1d", "args": edited}
        client.post("/schedules", json=form).raise_for_status()
    assert shop.work()[-1] == order | {"count": 2}
    assert list(operator.get_schedule("daily").args) == [order | {"count": 2}]
