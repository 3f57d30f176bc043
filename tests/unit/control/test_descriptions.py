"""A fact of a message is shown wherever its task is, and users' data is hidden unless its field says otherwise."""

import time

import msgspec
import pytest

from applications.console import app_of, keep, letter, made_in, record
from celeriac.control.access.privacy import PrivacyRules
from celeriac.control.acting import ROLES, Actor
from celeriac.control.actions.steps import describe_position
from celeriac.control.explaining.why import explain
from celeriac.history.conversion import run_from_event
from celeriac.message import TaskMessage, wire
from celeriac.message.description import TaskDescription, describe
from celeriac.message.user_data import Public
from celeriac.pending import UnsupportedOperation
from celeriac.plan import Plan, Policy, Records
from celeriac.runtime import System
from celeriac.steps import Progress, StepProgress

SECRET = "zoe@example.org"
HEADERS = {wire.SCHEDULE: "nightly"}


def rules_for(role, **fields):
    return PrivacyRules(System.loaded(Plan(**fields), None), Actor("", may=ROLES[role]))


def received(facts, arguments="redacted"):
    event = {"type": "task-received", "uuid": "finished", "timestamp": 5.0, "facts": facts}
    return run_from_event(event, arguments)


def checkpoints(cause, **step):
    times = {"started_at": 1.0, "duration_s": 0.0, "finished_at": None, "done": 0, "total": None}
    only = StepProgress(**{"kind": "sleep", "cursor": None, "wake_at": None, **times, **step})
    return Progress(
        task="shop.order",
        steps=(only,),
        state="suspended",
        cause=cause,
        started_at=1.0,
        resumed_at=1.0,
        checkpoint_at=1.0,
        runs=1,
    )


def test_why_shows_a_fact_of_a_queued_blocked_finished_and_dead_task(tmp_path):
    plan = made_in(tmp_path, records=Records(), tasks={"shop.import_row": Policy(concurrency=1)})
    app = app_of(plan)
    for task_id in ("queued", "blocked"):
        app.tasks["shop.import_row"].apply_async([{}], task_id=task_id, headers=dict(HEADERS))
    keep(plan, letter(task_id="dead", headers=HEADERS))
    ended = run_from_event({"type": "task-succeeded", "uuid": "finished", "timestamp": 6.0}, "redacted")
    record(plan, received(describe(TaskMessage(headers=HEADERS)).facts()), ended)
    answers = [explain(plan, app, task_id) for task_id in ("queued", "blocked", "finished", "dead")]
    assert [answer.verdict for answer in answers] == ["waiting", "waiting", "succeeded", "dead"]
    assert answers[1].pending.state == "blocked"
    assert [answer.facts["schedule"] for answer in answers] == ["nightly"] * 4


@pytest.mark.parametrize(
    "facts", [5, {"schedule": 5}, {"schedule": "a\0"}, {"schedule": "\udce4"}, {"schedule": "x" * 9000}]
)
def test_facts_that_cannot_be_stored_do_not_cost_the_event(facts):
    assert received(facts).history[0].detail is None


def test_facts_cannot_smuggle_arguments_into_the_history():
    run = received({"schedule": "nightly", "args": SECRET, "of_a_later_release": SECRET}, "full")
    assert run.history[0].detail.facts == TaskDescription(schedule="nightly")


class Page(msgspec.Struct):
    name: Public[str]
    count: int
    added: str
    nested: dict[str, tuple[TaskDescription, ...]]


@pytest.mark.parametrize("fields", [{}, {"records": Records()}])
def test_a_field_without_a_mark_is_hidden_from_a_viewer(fields):
    page = Page("shop.add", 3, SECRET, {"a": (TaskDescription(args=f"(7, '{SECRET}')", claim=SECRET),)})
    hidden = Page("shop.add", 3, "(hidden)", {"a": (TaskDescription(args="(…, '…15')", claim="(hidden)"),)})
    assert rules_for("viewer", **fields).visible(page, is_revealed=True) == hidden
    assert rules_for("admin", **fields).visible(page, is_revealed=True) == page


@pytest.mark.parametrize(
    "name", [f"receive approval={SECRET}", f"outer/receive 'approval=\\n{SECRET}' #2", f"receive {'a' * 64}"]
)
def test_a_viewer_does_not_see_the_key_of_an_event(name):
    progress = checkpoints("receive", name=name, event=f"approval={SECRET}")
    (step,) = rules_for("viewer").visible(progress).steps
    assert step.event == "approval=(hidden)"
    assert step.name == "(hidden)"
    assert describe_position(progress) == 'in the step "receive approval"'
    assert rules_for("admin").visible(progress) == progress


@pytest.mark.parametrize(
    ("is_searchable", "wakes_in_s", "verdict", "words"),
    [
        (False, 3600, "delayed", 'is sleeping in the step "nap" until'),
        (False, -3600, "waiting", 'It stopped in the step "nap", because it went to sleep'),
        (True, 3600, "lost-sight", "no store that answered has it"),
    ],
)
def test_why_finds_a_task_by_its_checkpoints_alone(
    tmp_path, monkeypatch, is_searchable, wakes_in_s, verdict, words
):
    def refuse(*_):
        raise UnsupportedOperation("BROKER-641", "the broker provides no way to search its queues.")

    progress = checkpoints("sleep", name="nap", wake_at=time.time() + wakes_in_s)
    monkeypatch.setattr("celeriac.control.explaining.resumable.read_checkpoints", lambda *_: {"a": progress})
    monkeypatch.setattr("celeriac.control.explaining.why.supports_remote_control", lambda _: False)
    if not is_searchable:
        monkeypatch.setattr("celeriac.app.pending_stores.broker.BrokerPendingStore.find", refuse)
    plan = made_in(tmp_path)
    answer = explain(plan, app_of(plan), "a")
    assert answer.verdict == verdict
    assert words in answer.sentence
