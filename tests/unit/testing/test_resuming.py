"""The check that a task ends the same way if it is interrupted at every checkpoint."""

import asyncio
import itertools
import re
import warnings
from pathlib import Path
from types import SimpleNamespace

import pydantic
import pytest

import celeriac
from celeriac.app import create_app
from celeriac.errors import TestingError as MisuseError
from celeriac.plan import Plan
from celeriac.testing import bench


@pytest.fixture
def harness(tmp_path):
    with create_app(Plan(name="shop", folder=tmp_path)) as app, bench(app, tmp_path) as opened:
        yield opened


@pytest.fixture
def check(harness):
    def run(function, task_options=None, **options):
        task = harness.app.task(name="shop.load", shared=False, **(task_options or {}))(function)
        return harness.assert_resumable(task.s(), **options)

    return run


@pytest.mark.parametrize("task_options", [{}, {"ignore_result": True}])
def test_task_is_interrupted_at_every_checkpoint(check, harness, task_options):
    runs, saved = [], []

    def load():
        runs.append(1)
        first = celeriac.step("first", lambda: 10)
        celeriac.for_each("items", [1, 2, 3], lambda item: saved.append(first + item))
        return sum(saved)

    assert check(load, task_options, reset=saved.clear, state=lambda: saved) == 36
    # One call runs once. The other stops after the step, each item and the loop.
    assert len(runs) == 1 + 6
    harness.sent.times(2, "shop.load")


@pytest.mark.filterwarnings("error::UserWarning")
def test_body_that_runs_again_after_its_wait_is_shown(harness):
    credited = []

    @harness.app.task(name="shop.thank", shared=False)
    def thank():
        pass

    @harness.app.task(name="shop.reward", shared=False)
    def reward(uses_step):
        def pay(customer):
            if uses_step:
                celeriac.step("credit", credited.append, customer)
            else:
                celeriac.step("check", int)
                credited.append(customer)
            celeriac.call("thank", thank.s())

        return celeriac.for_each("customers", [7], pay)

    effects = {"reset": credited.clear, "state": lambda: credited}
    with pytest.raises(AssertionError, match=r"(?s)\[7, 7\].*pay\(\) runs again"):
        harness.assert_resumable(reward.s(False), **effects)
    with warnings.catch_warnings(record=True) as shown:
        assert harness.assert_resumable(reward.s(True), **effects) == 1
        assert harness.assert_resumable(reward.s(False)) == 1
    assert sum("pay() runs again" in str(warning.message) for warning in shown) == 1


def test_async_task_that_sleeps_passes(check):
    async def load():
        await celeriac.asleep("rest", "1h")
        return await celeriac.astep("first", lambda: 10)

    assert check(load) == 10


def test_events_and_timeouts_are_given_to_the_task(check):
    def load():
        answers = [celeriac.receive("approval", key=1), celeriac.receive("approval", key=1)]
        try:
            celeriac.receive("approval", key=2, timeout="3d")
        except celeriac.EventTimeout:
            celeriac.step("remind", celeriac.retrying(int, backoff="1h"))
        return answers

    assert check(load, events={"approval": ["yes", None, celeriac.EventTimeout]}) == ["yes", None]
    with pytest.raises(AssertionError, match='waiting for the event "approval", and the check has no value'):
        check(load, events={"approval": ["yes"]})
    with pytest.raises(MisuseError, match="TEST-012"):
        check(load, events={"approval": "yes"})


def total_in_a_variable():
    celeriac.step("first", lambda: 1)
    seen = []
    celeriac.for_each("items", [1, 2, 3], seen.append)
    return sum(seen)


def reader_skips_an_item_after_its_cursor():
    celeriac.for_each("items", lambda after: range(after + 2 if after else 1, 4), int, key=int)


def variable_set_in_a_step():
    found = {}
    celeriac.step("first", lambda: found.update(path="a"))
    return found["path"]


def random_result(numbers=itertools.count()):  # noqa: B008
    return celeriac.step("first", next, numbers)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (total_in_a_variable, r'after item 1 of "items"\.\n  expected result: 6\n  actual result:   5\n'),
        (reader_skips_an_item_after_its_cursor, 'The loop "items" finished 2 items instead of 3'),
        (variable_set_in_a_step, r"after the step \"first\"\.\n  It raised KeyError\('path'\)"),
        (random_result, "does not end the same way twice, even without an interruption"),
        (lambda: 1, "reached no checkpoint"),
        (lambda: 1 / 0, "fails even without an interruption: ZeroDivisionError"),
    ],
)
def test_failure_names_the_checkpoint_and_the_difference(check, function, message):
    def load():
        return function()

    with pytest.raises(AssertionError, match=message):
        check(load)


def test_side_effect_outside_a_step_is_found(check):
    mails = []

    def load():
        mails.append("started")
        celeriac.step("first", lambda: 1)

    with pytest.raises(AssertionError, match=r"actual state:   \['started', 'started'\]"):
        check(load, reset=mails.clear, state=lambda: mails)


def test_anything_but_a_signature_is_refused(harness):
    with pytest.raises(MisuseError, match="TEST-011"):
        harness.assert_resumable(total_in_a_variable)


class Reply(pydantic.BaseModel):
    text: str = ""
    tool_calls: list[str] = []


@pytest.fixture
def how_to(harness):
    """Return a function that defines a task of the how-to, with stand-ins for the names that it uses."""
    guides = Path(__file__).parents[3] / "docs/how-to"
    page = (guides / "resumable-tasks.md").read_text() + (guides / "jobs.md").read_text()

    def define(name, **names):
        [block] = [
            block for block in re.findall(r"```python\n(.*?)```", page, re.S) if f"def {name}(" in block
        ]
        names |= {"celeriac": celeriac, "asyncio": asyncio, "app": harness.app, "__name__": "how_to"}
        exec(block.replace("@celeriac.task", "@app.task(shared=False)"), names)
        return names[name]

    return define


def test_the_import_of_the_how_to_can_be_resumed(harness, how_to):
    saved, failures = [], itertools.cycle([False, True])

    def list_contacts(account, page_token):
        if next(failures):
            raise ConnectionError
        return {"contacts": [page_token], "next_token": {None: "b", "b": "a"}.get(page_token)}

    task = how_to(
        "import_contacts", crm=SimpleNamespace(list_contacts=list_contacts), upsert_contacts=saved.extend
    )
    assert harness.assert_resumable(task.s("acme"), reset=saved.clear, state=lambda: saved) == 3
    assert saved == [None, "b", "a"]


def test_the_job_of_the_how_to_can_be_resumed(harness, how_to):
    @harness.app.task(shared=False)
    def resize(photo):
        return photo * 10

    @harness.app.task(shared=False)
    def build_index(album_id, sizes):
        return {album_id: sizes}

    task = how_to("publish", photo_ids=lambda album_id: [1, 2], resize=resize, build_index=build_index)
    assert harness.assert_resumable(task.s("trip"), events={"approved": [True]}) == {"trip": [10, 20]}


def test_the_agent_of_the_how_to_can_be_resumed(harness, how_to):
    calls = []
    task = how_to(
        "agent",
        ask_model=lambda messages: Reply(tool_calls=["search", "mail"]),
        request_approval=lambda key, _: calls.append(key),
        run_tool=calls.append,
    )
    options = {"reset": calls.clear, "state": lambda: sorted(calls)}
    events = {"approval": [{"approved": True}, celeriac.EventTimeout]}
    assert harness.assert_resumable(task.s("run7", "Refund it"), events=events, **options) == "expired"
    assert sorted(calls) == ["mail", "run7-0", "run7-1", "search"]
