"""Each level of a chain of groups runs once, after the whole of the previous level, and receives its results."""

import json

import pytest
from celery import chain, chord, group, signature

from celeriac import Operator, Policy
from celeriac.control.explaining.why import explain
from celeriac.control.policies.pausing import pause
from celeriac.runtime import System
from support.messages import take_all

pytestmark = pytest.mark.sampled(one_in=3)

#: A digit is a group of that size, "t" a task, and two of them together a chord.
SHAPES = ["2 2 2", "2 2 2 2 t", "22 2t", "t 22 22", "22 t 2", "22 22 22"]


class Levels:
    """Builds workflows whose tasks record their level, their position and their arguments."""

    def __init__(self, shop, failing=None):
        self.sizes = []

        def level_task(*args, level, position):
            shop.ran.append((level, position, args))
            if (level, position) == failing:
                raise ValueError(level)
            return f"{level}.{position}"

        self.task = shop.task(level_task)
        shop.app.set_current()

    def build(self, shape):
        return [self.build_step(step) for step in shape.split()]

    def build_step(self, step):
        if len(step) == 2:
            return chord(self.build_step(step[0]), self.build_step(step[1]))
        level = len(self.sizes)
        self.sizes.append(1 if step == "t" else int(step))
        tasks = [self.task.s(level=level, position=position) for position in range(self.sizes[-1])]
        return tasks[0] if step == "t" else group(tasks)

    def result_of(self, level):
        values = [f"{level}.{position}" for position in range(self.sizes[level])]
        return values if len(values) > 1 else values[0]

    def expected_runs(self):
        return [
            (level, position, (self.result_of(level - 1),) if level else ())
            for level, size in enumerate(self.sizes)
            for position in range(size)
        ]


def as_received(steps, app):
    workflow = chain(*steps)
    workflow.freeze()
    return signature(json.loads(json.dumps(workflow)), app=app)


FORMS = {
    "folded": lambda steps, app: chain(*steps),
    "as written": lambda steps, app: chain(*steps, app=app),
    "frozen and serialized": as_received,
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("shape", SHAPES)
def test_each_level_runs_once_with_the_previous_results(make_shop, shape, form):
    shop = make_shop()
    levels = Levels(shop)

    result = FORMS[form](levels.build(shape), shop.app).delay()

    assert shop.work() == levels.expected_runs()
    assert result.get(timeout=5) == levels.result_of(len(levels.sizes) - 1)


@pytest.mark.parametrize("failing_level", [0, 1])
@pytest.mark.parametrize("shape", ["2 2", "2 2 2", "22 2t", "2 2 2 2 t"])
def test_failure_stops_the_later_levels_and_calls_the_errback_once(make_shop, shape, failing_level):
    shop = make_shop()
    levels = Levels(shop, failing=(failing_level, 0))

    result = chain(*levels.build(shape)).on_error(shop.b.si("errback")).delay()

    ran = shop.work()
    assert ran.count("errback") == 1
    assert max(run[0] for run in ran if run != "errback") == failing_level
    assert result.failed()


@pytest.mark.parametrize("place", ["alone", "before a step", "in a header"])
@pytest.mark.parametrize("shape", ["t 2", "2 2", "2 2 2", "22 22"])
def test_replaced_task_gets_the_results_of_the_final_group(make_shop, shape, place):
    shop = make_shop()
    levels = Levels(shop)

    def plan(self):
        return self.replace(chain(*levels.build(shape)))

    def echo(value):
        return value

    replaced, echoed = shop.task(plan, bind=True).s(), shop.task(echo).s
    workflows = {
        "alone": lambda: replaced,
        "before a step": lambda: replaced | echoed(),
        "in a header": lambda: chord([replaced, echoed("other")], echoed()),
    }
    result = workflows[place]().delay()

    assert shop.work() == levels.expected_runs()
    expected = levels.result_of(len(levels.sizes) - 1)
    assert result.get(timeout=5) == ([expected, "other"] if place == "in a header" else expected)


@pytest.mark.parametrize("paused_level", [0, 1, 2])
@pytest.mark.parametrize("form", ["groups", "after a task", "then a task", "in a header"])
@pytest.mark.slow
def test_workflow_can_be_explained_and_cancelled_at_each_level(make_shop, form, paused_level):
    shop = make_shop(Policy(concurrency=1))
    shop.app.set_current()
    pause(System.loaded(shop.plan, shop.app), ["task:a"])
    tasks = [shop.a if level == paused_level else shop.b for level in range(3)]
    groups = [group(task.si(level), task.si(level)) for level, task in enumerate(tasks)]
    workflows = {
        "groups": lambda: chain(*groups),
        "after a task": lambda: chain(shop.b.si(-1), *groups),
        "then a task": lambda: chain(*groups, shop.b.si(3)),
        "in a header": lambda: chord([chain(*groups, shop.b.si(3)), shop.b.si(-1)], shop.b.si(4)),
    }
    result = workflows[form]().delay()
    shop.work(until=lambda: len(shop.blocked()) == 2)

    assert explain(shop.plan, shop.app, result.id).verdict != "unknown"
    Operator(shop.app).cancel(result.id)

    assert shop.blocked() == []
    assert max(shop.work(), default=-1) < paused_level


def test_message_grows_with_the_sum_of_the_levels_and_not_their_product(make_shop):
    shop = make_shop()

    chain(*Levels(shop).build("5 5 5 5 t")).delay()

    first, *_ = take_all(shop.app)
    assert json.dumps(first.decode()).count("level_task") == 3 * 5 + 1
