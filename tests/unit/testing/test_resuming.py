"""The check that a task ends the same way if it is interrupted at every checkpoint."""

import itertools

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
        for item in celeriac.each("items", [1, 2, 3]):
            saved.append(first + item)
        return sum(saved)

    assert check(load, task_options, reset=saved.clear, state=lambda: saved) == 36
    # One call runs once. The other stops after the step, each item and the loop.
    assert len(runs) == 1 + 6
    harness.sent.times(2, "shop.load")


def test_async_task_that_sleeps_passes(check):
    async def load():
        await celeriac.asleep("rest", "1h")
        return await celeriac.astep("first", lambda: 10)

    assert check(load) == 10


def total_in_a_variable():
    celeriac.step("first", lambda: 1)
    return sum(celeriac.each("items", [1, 2, 3]))


def reader_includes_the_cursor():
    for _ in celeriac.each("items", lambda after: range(after or 1, 4), cursor=lambda item: item):
        pass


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
        (reader_includes_the_cursor, 'The loop "items" finished 4 items instead of 3'),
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
