"""`celeriac why` uses the run history and dead letters when the broker and results know nothing."""

import time
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from celeriac.app import create_app
from celeriac.control.explaining.last_recorded import describe_recorded_state, explanation_facts_from_history
from celeriac.control.explaining.why import explain
from celeriac.control.history import History, run_filter
from celeriac.errors import RecordsError
from celeriac.message.wire import letter_id
from celeriac.plan import Plan, Queue, Sending, Spool
from celeriac.plan import Records as Kept
from celeriac.records import (
    DeadLetterStore,
    Description,
    EventDetail,
    Letter,
    Run,
    RunError,
    RunEvent,
    RunStore,
)
from celeriac.records.runs import RunRecord, compute_run_outcome
from support.messages import empty_spool


def run(*states, task_id="t-1", mishap=None, **described) -> Run:
    """A run that went through these (state, worker)s, one a second."""
    history = tuple(RunEvent(float(at), state, worker) for at, (state, worker) in enumerate(states, 1))
    description = Description(True, 1.0, "shop.add", "default", **described)
    return Run(task_id=task_id, history=history, description=description, mishap=mishap)


def seen(*states, **more) -> RunRecord:
    made = run(*states, **more)
    return RunRecord(run=made, outcome=compute_run_outcome(made))


RAN_TWICE = (("running", "a"), ("retrying", "a"), ("running", "b"))


@pytest.mark.parametrize(
    ("states", "verdict", "said"),
    [
        ((*RAN_TWICE, ("succeeded", "b")), "succeeded", "after starting 2 times, on a and b"),
        ((("running", "a"), ("failed", "a")), "failed", "once, on a: ValueError('x')"),
        ((("revoked", "a"),), "revoked", "was revoked at"),
        ((("expired", "a"),), "expired", "no worker had started it in time"),
        ((("received", "a"), ("running", "a")), "lost-sight", "started on a"),
        ((("running", "a"), ("retrying", "a")), "lost-sight", "was scheduled for a retry at"),
    ],
)
def test_every_recorded_state_has_an_explanation(states, verdict, said):
    found = describe_recorded_state(
        seen(*states, mishap=RunError(2.0, "ValueError('x')")), is_broker_seen=True
    )
    assert found[0] == verdict
    assert said in found[1]


@pytest.mark.parametrize(
    ("detail", "waited"),
    [
        (EventDetail(cause="checkpoint-call"), "7.000s for its child tasks, and then for a worker"),
        (EventDetail(cause="checkpoint-receive"), "7.000s for an event, and then for a worker"),
        (EventDetail(cause="checkpoint-shutdown"), "7.000s once its last run was due"),
    ],
)
def test_a_wait_for_something_else_is_not_called_a_late_start(detail, waited):
    history = (
        RunEvent(1.0, "running", "a", sent_at=0.5),
        RunEvent(2.0, "returned", "a", detail=detail),
        RunEvent(9.0, "running", "a", sent_at=2.0),
    )
    parent = Run(task_id="t-1", history=history)
    record = RunRecord(run=parent, outcome=compute_run_outcome(parent))
    assert explanation_facts_from_history(record)["waited"] == waited


def test_runs_after_a_replay_are_counted_from_the_replay():
    history = (
        RunEvent(1.0, "running", "a"),
        RunEvent(2.0, "dead", "a"),
        RunEvent(3.0, "running", "b", generation=1),
        RunEvent(4.0, "succeeded", "b", generation=1),
    )
    replayed = Run(task_id="t-1", history=history)
    record = RunRecord(run=replayed, outcome=compute_run_outcome(replayed))
    assert "once since its replay" in describe_recorded_state(record, is_broker_seen=True)[1]


def test_error_ending_in_a_period_gets_no_second_one():
    mishap = RunError(2.0, "DoesNotExist: Job: 4.")
    _, failed, _ = describe_recorded_state(seen(("failed", "a"), mishap=mishap), is_broker_seen=True)
    assert "Job: 4. It has no dead letter" in failed


def test_history_gives_the_state_if_the_broker_cannot_be_searched():
    assert describe_recorded_state(seen(("running", "a")), is_broker_seen=False)[0] == "running"
    assert (
        describe_recorded_state(seen(("running", "a"), ("retrying", "a")), is_broker_seen=False)[0]
        == "retrying"
    )
    assert describe_recorded_state(seen(("received", "a")), is_broker_seen=False)[0] == "waiting"


@pytest.fixture
def plan(tmp_path) -> Plan:
    return Plan(folder=tmp_path, queues={"default": Queue()}, records=Kept())


def keep(plan, *made: Run) -> None:
    with closing(RunStore(plan.state, plan.folder)) as runs:
        runs.store_runs(made)


def test_why_falls_back_to_the_history(plan):
    app = create_app(plan)
    assert explain(plan, app, "t-1").verdict == "unknown"
    keep(plan, run(*RAN_TWICE, ("succeeded", "b")))
    answer = explain(plan, app, "t-1")
    assert answer.verdict == "succeeded"
    assert answer.facts["ran"] == "2 times, on a and b"
    assert "the history of runs" in answer.looked_at


def test_why_finds_also_the_letter_of_a_task_id_used_again(plan):
    first = Letter(
        id=letter_id("t-1", 0),
        reason="failed",
        queue="default",
        died_at=10.0,
        body=b"1",
        digest="1",
        task_id="t-1",
    )
    again = Letter(
        id=letter_id("t-1", 0),
        reason="poison",
        queue="default",
        died_at=20.0,
        body=b"2",
        digest="2",
        task_id="t-1",
    )
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        records.insert_letters([first, again])
        records.discard(first.id)
    answer = explain(plan, create_app(plan), "t-1")
    assert answer.verdict == "dead"
    assert sum(name.startswith("letter ") for name in answer.facts) == 2


@pytest.mark.parametrize("reason", ["forged", "forbidden", "unreadable"])
def test_untrusted_dead_letter_is_only_used_as_a_last_resort(plan, reason):
    def letter(name: str, died_at: float, task: str) -> Letter:
        made = letter_id(name, 0)
        return Letter(
            id=made,
            reason=name,
            queue="default",
            died_at=died_at,
            body=b"",
            digest="",
            task=task,
            task_id="t-1",
        )

    app = create_app(plan)
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        records.insert_letters([letter(reason, 20.0, "shop.drop")])
        assert explain(plan, app, "t-1").sentence.startswith("shop.drop is dead")
        records.insert_letters([letter("failed", 10.0, "shop.add")])
        answer = explain(plan, app, "t-1")
        assert answer.sentence.startswith("shop.add is dead because it failed")
        assert sum(name.startswith("letter ") for name in answer.facts) == 2
    app.backend.store_result("t-2", 3, "SUCCESS")
    with closing(DeadLetterStore(plan.state, plan.folder)) as records:
        records.insert_letters([replace(letter(reason, 30.0, "shop.drop"), id="2", task_id="t-2")])
    assert explain(plan, app, "t-2").verdict == "succeeded"


def test_run_is_shown_by_id_prefix_with_its_related_runs(plan):
    keep(plan, run(("succeeded", "a"), task_id="root"))
    keep(
        plan,
        *(run(("failed", "a"), task_id=f"child-{n}", root_id="root", parent_id="root") for n in range(3)),
    )
    with closing(History(plan)) as history:
        view = history.show("root", relatives=2)
        assert (len(view.family), view.family_count) == (2, 3)
        with pytest.raises(RecordsError, match="RECORD-010"):
            history.show("child")
        with pytest.raises(RecordsError, match="RECORD-011"):
            history.show("nobody")


def test_follow_yields_only_new_changes(plan, monkeypatch):
    old = Run(task_id="old", history=(RunEvent(time.time(), "received"),))
    keep(plan, old)

    def record_between_polls(_seconds: float) -> None:
        keep(plan, old, Run(task_id="new", history=(RunEvent(time.time() - 1, "running"),)))

    monkeypatch.setattr("celeriac.control.history.time", SimpleNamespace(sleep=record_between_polls))
    with closing(History(plan)) as history:
        found = next(history.follow_run_updates(run_filter()))
    assert found.run.task_id == "new", "it is found although its worker's clock is behind"


def test_spooled_task_is_found_in_the_spool(tmp_path):
    spool = Sending(deadline=timedelta(seconds=0.3), spool=Spool())
    plan = Plan(folder=tmp_path, broker="redis://127.0.0.1:1", results="sqlite:///r.db", sending=spool)
    app = create_app(plan)
    sent = app.send_task("shop.add", [1])
    answer = explain(plan, app, sent.id)
    assert answer.verdict == "waiting"
    assert "waiting in the spool since" in answer.sentence
    assert (answer.pending.state, answer.pending.store) == ("staged", "spool")
    empty_spool(plan)
    app.close()
