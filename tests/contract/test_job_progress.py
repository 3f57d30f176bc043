"""Jobs with many items: their progress, their exceptions, and the arguments of their dead letters."""

import time
from contextlib import closing
from datetime import date

import msgspec
import pytest
from celery import chord, group

import celeriac
from applications.console import record
from applications.shop import Shop
from celeriac import Operator, Policy
from celeriac.control.actions.steps import step_rows
from celeriac.control.explaining.why import explain
from celeriac.errors import CallError, StepError
from celeriac.message.description import TaskDescription
from celeriac.plan import Payloads, Records, Security
from celeriac.records import Description, EventDetail, Run, RunEvent
from celeriac.security.encryption import new_key

pytestmark = pytest.mark.full(on=["cluster", "postgres"])
on_one_store = pytest.mark.parametrize("coordination_url", ["redis"], indirect=True)


class BadRow(Exception):
    def __init__(self, *, row: int) -> None:
        super().__init__(f"row {row} is bad")
        self.row = row


@pytest.fixture
def shop(tmp_path, coordination_url):
    with closing(Shop(tmp_path, coordination_url)) as shop:
        yield shop


@pytest.fixture
def load(shop):
    @shop.task
    def load(row):
        if isinstance(row, list):
            return sum(row)
        if row < 0:
            raise BadRow(row=row)
        return row * 2

    return load


def rows_of(outcome):
    """Replace each exception with a text, so that results can be compared."""
    if isinstance(outcome, list):
        return list(map(rows_of, outcome))
    return f"bad {outcome.row}" if isinstance(outcome, BadRow) else outcome


def counts(shop, job_id):
    progress = Operator(shop.app).progress(job_id)
    assert progress.is_exact
    return progress.total, progress.succeeded, progress.failed, progress.unfinished


GATHERED = {
    "group": (lambda load: group(map(load.s, [1, -2, 3, -4])), [2, "bad -2", 6, "bad -4"]),
    "no failure": (lambda load: group(map(load.s, [1, 2])), [2, 4]),
    "signature": (lambda load: load.s(-1), "bad -1"),
    "chains": (
        lambda load: group(load.s(-1) | load.s(), load.s(1) | load.s(), load.s(-3) | load.s()),
        ["bad -1", 4, "bad -3"],
    ),
    "after a step": (lambda load: load.s(1) | group(load.s(), load.si(-5)), [4, "bad -5"]),
    "after a failed step": (lambda load: load.s(-1) | group(load.s(), load.s()), ["bad -1", "bad -1"]),
    "chords": (
        lambda load: group(chord([load.s(1), load.s(-2)], load.s()), chord([load.s(1), load.s(2)], load.s())),
        ["bad -2", 6],
    ),
}


@on_one_store
@pytest.mark.parametrize("name", GATHERED)
def test_call_returns_exceptions_in_every_run_and_outside_a_worker(shop, load, name):
    build, expected = GATHERED[name]

    @shop.task
    def job():
        shop.note(rows_of(celeriac.call("rows", build(load), return_exceptions=True)))
        celeriac.call("summary", load.s(0))

    result = job.delay()
    shop.drain()
    assert result.state == "SUCCESS"
    assert shop.ran == [expected, expected]
    assert rows_of(celeriac.call("rows", build(load), return_exceptions=True)) == expected


@on_one_store
def test_cancelled_child_is_returned_as_a_call_error(shop, load):
    @shop.task
    def job():
        shop.note(celeriac.call("rows", group(load.s(1), load.s(2)), return_exceptions=True))

    job.delay()
    shop.deliver()
    operator = Operator(shop.app)
    operator.cancel(operator.pending(task="load").tasks[0].id)
    shop.drain()
    ((cancelled, value),) = shop.ran
    assert (type(cancelled), value) == (CallError, 4)


@on_one_store
def test_returning_exceptions_needs_a_wait(load):
    with pytest.raises(StepError, match="does not wait"):
        celeriac.call("rows", load.s(1), wait=False, return_exceptions=True)


def test_progress_of_a_call_is_exact_after_every_child(shop, load):
    @shop.task
    def job():
        celeriac.call("rows", group(map(load.s, [1, -2, 3, 4])), return_exceptions=True)
        celeriac.sleep("rest", "1h")

    result = job.delay()
    assert Operator(shop.app).progress(result.id) is None
    seen = []
    for _ in range(3):
        shop.deliver()
        seen.append(counts(shop, result.id))
    assert seen == [(4, 0, 0, 4), (4, 1, 0, 3), (4, 1, 1, 2)]
    answer = explain(shop.plan, shop.app, result.id)
    assert answer.facts["tasks"] == "2 of 4 tasks have ended (1 succeeded, 1 failed, 2 unfinished)"
    assert step_rows(answer.checkpoints)[0].status == "waiting for 2 of 4 tasks"
    shop.drain()
    assert counts(shop, result.id) == (4, 3, 1, 0)


@on_one_store
def test_progress_of_a_loop_is_not_called_exact(shop, load):
    @shop.task
    def job():
        celeriac.for_each("all", [1, 2, 3], lambda rows: group(map(load.s, rows)), batch=2)

    result = job.delay()
    shop.deliver()
    progress = Operator(shop.app).progress(result.id)
    assert (progress.total, progress.is_exact) == (2, False)


@on_one_store
def test_progress_of_a_chord_and_of_a_saved_group(shop, load):
    body = chord(map(load.s, [1, -2, 3]), load.s()).delay()
    shop.deliver()
    shop.deliver()
    assert counts(shop, body.id) == counts(shop, body.parent.id) == (4, 1, 1, 2)
    assert explain(shop.plan, shop.app, body.id).job.total == 4
    shop.drain()
    members = group(map(load.s, range(150))).delay().save()
    shop.deliver()
    assert counts(shop, members.id) == (150, 1, 0, 149)
    assert "1 of 150 tasks have ended" in explain(shop.plan, shop.app, members.id).sentence


def recorded(task_id, state, detail=None, **description):
    now = time.time()
    events = (RunEvent(now, state, detail=detail),)
    return Run(
        task_id=task_id, history=events, description=Description(True, now, "load", "default", **description)
    )


def test_history_counts_a_whole_group_that_the_graph_cuts(tmp_path, monkeypatch):
    monkeypatch.setattr("celeriac.control.listing.workflows.MAX_RUNS", 3)
    with closing(Shop(tmp_path, "sqlite:///coordination.db", records=Records())) as shop:
        states = ["succeeded"] * 4 + ["failed", "running"]
        record(shop.plan, *(recorded(f"row-{n}", state, group_id="rows") for n, state in enumerate(states)))
        progress = Operator(shop.app).progress("rows")
        assert (progress.states, progress.is_exact) == ({"succeeded": 4, "failed": 1, "running": 1}, False)
        assert explain(shop.plan, shop.app, "rows").verdict == "waiting"


def test_history_counts_the_children_of_a_task_that_has_ended(tmp_path):
    def child(task_id, state, caller):
        return recorded(task_id, state, EventDetail(facts=TaskDescription(caller=caller)), root_id="job")

    with closing(Shop(tmp_path, "sqlite:///coordination.db", records=Records())) as shop:
        record(shop.plan, recorded("job", "returned", EventDetail(cause="checkpoint-call")))
        record(
            shop.plan, recorded("job", "succeeded"), recorded("sent with delay", "succeeded", root_id="job")
        )
        record(
            shop.plan,
            child("a", "succeeded", "job"),
            child("b", "failed", "job"),
            child("c", "failed", "job-2"),
        )
        progress = Operator(shop.app).progress("job")
        assert progress.states == {"succeeded": 1, "failed": 1}


@pytest.mark.parametrize("protection", ["plain", "encrypted", "stored", "pickled"])
def test_dead_letters_have_their_arguments(tmp_path, protection):
    fields = {
        "encrypted": {"security": Security(keys=new_key(), encrypt=True)},
        "stored": {"payloads": Payloads(store=f"file://{tmp_path}/payloads", over=1024)},
        "pickled": {"tasks": {"fail": Policy(pickle=True)}},
    }.get(protection, {})
    with closing(Shop(tmp_path, "sqlite:///coordination.db", **fields)) as shop:

        @shop.task
        def fail(text, day):
            raise ValueError

        fail.delay("x" * 5000, day=date(2027, 1, 4))
        shop.drain()
        (letter,) = Operator(shop.app).dead_letters()
        expected = (None, None) if protection == "pickled" else (["x" * 5000], {"day": date(2027, 1, 4)})
        assert (letter.args, letter.kwargs) == expected
        assert "args" not in msgspec.to_builtins(letter)
