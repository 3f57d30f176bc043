"""The result of a group is a list, whatever its size and its place in a workflow."""

import json

import pytest
from celery import Celery, chain, chord, group, signature

import celeriac


class Parts:
    """Makes the steps of a workflow. `first` returns "first", and `echo` returns its argument."""

    def __init__(self, shop, size):
        def note(value):
            shop.ran.append(value)
            return value

        def replace_with(self, workflow):
            return self.replace(signature(workflow, app=shop.app))

        self.app, self.values = shop.app, list(range(size))
        self.note = shop.task(note)
        self.echo = self.note.s
        self.replaced = shop.task(replace_with, bind=True).si

    def first(self):
        return self.note.si("first")

    def pair(self):
        return group(self.note.si("first"), self.note.si("second"))

    def members(self):
        return [self.note.si(value) for value in self.values]

    def group(self):
        return group(self.members())

    def generated(self):
        return group(member for member in self.members())

    def received(self, workflow):
        workflow.freeze()
        return signature(json.loads(json.dumps(workflow)), app=self.app)


#: The result of each is that of the group.
SHAPES = {
    "group": lambda p: p.group(),
    "chord": lambda p: chord(p.members(), p.echo()),
    "group | task": lambda p: p.group() | p.echo(),
    "task | group": lambda p: p.first() | p.group(),
    "task | task | group": lambda p: p.first() | p.first() | p.group(),
    "task | chord": lambda p: p.first() | chord(p.members(), p.echo()),
    "task | group | task": lambda p: p.first() | p.group() | p.echo(),
    "task | task | group | task": lambda p: p.first() | p.first() | p.group() | p.echo(),
    "task | generator | task": lambda p: p.first() | p.generated() | p.echo(),
    "task | generator": lambda p: p.first() | p.generated(),
    "task | nested groups | task": lambda p: p.first() | group([p.group()]) | p.echo(),
    "other group | group": lambda p: p.pair() | p.group(),
    "other group | group | task": lambda p: p.pair() | p.group() | p.echo(),
    "chord | group": lambda p: chord(p.pair(), p.echo()) | p.group(),
    "chord | group | task": lambda p: chord(p.pair(), p.echo()) | p.group() | p.echo(),
    "group as a body": lambda p: chord(p.pair(), p.group()),
    "chain as a body": lambda p: chord(p.pair(), chain(p.first(), p.group(), p.echo())),
    "body that ends in it": lambda p: p.first() | chord(p.pair(), p.first() | p.group()),
    "chain(group, task)": lambda p: chain(p.group(), p.echo()),
    "chain(task, group)": lambda p: chain(p.first(), p.group()),
    "chain(task, group, task)": lambda p: chain(p.first(), p.group(), p.echo()),
    "chain(task, other group, group, task)": lambda p: chain(p.first(), p.pair(), p.group(), p.echo()),
    "chain(chain(task, group), task)": lambda p: chain(chain(p.first(), p.group()), p.echo()),
    "unfolded, at the start": lambda p: chain(p.group(), p.echo(), app=p.app),
    "unfolded, in the middle": lambda p: chain(p.first(), p.group(), p.echo(), app=p.app),
    "frozen and serialized": lambda p: p.received(chain(p.first(), p.group(), p.echo(), app=p.app)),
    "frozen and serialized, at the end": lambda p: p.received(p.first() | p.group()),
    "replacement": lambda p: p.replaced(p.group()) | p.echo(),
    "end of a replacement": lambda p: p.replaced(p.first() | p.group()) | p.echo(),
    "after a replacement": lambda p: p.replaced(p.first() | p.first()) | p.group() | p.echo(),
}
sizes = pytest.mark.parametrize("size", [0, 1, 2])


@pytest.fixture
def shop(make_shop):
    shop = make_shop()
    shop.app.set_current()
    return shop


@sizes
@pytest.mark.parametrize("shape", SHAPES)
def test_the_result_is_a_list(shop, shape, size):
    parts = Parts(shop, size)

    result = SHAPES[shape](parts).delay()

    assert [value for value in shop.work() if isinstance(value, int)] == parts.values
    assert result.get(timeout=5) == parts.values


@sizes
@pytest.mark.parametrize("shape", [name for name in SHAPES if "replacement" not in name])
def test_the_result_is_a_list_in_eager_mode(shop, shape, size):
    parts = Parts(shop, size)

    assert SHAPES[shape](parts).apply().get() == parts.values


@sizes
@pytest.mark.parametrize("shape", ["task | group", "chain(task, group, task)", "other group | group"])
def test_a_call_returns_a_list(shop, shape, size):
    parts = Parts(shop, size)

    def parent():
        return celeriac.call("workflow", SHAPES[shape](parts))

    result = shop.task(parent).delay()
    shop.work(until=result.ready)

    assert result.get(timeout=5) == parts.values


@sizes
@pytest.mark.parametrize("shape", ["task | group", "other group | group", "chord | group"])
def test_a_chord_waits_for_a_header_that_ends_in_the_group(shop, shape, size):
    parts = Parts(shop, size)

    result = chord([SHAPES[shape](parts), parts.note.si("other")], parts.echo()).delay()

    assert shop.work()[-1] == [parts.values, "other"]
    assert result.get(timeout=5) == [parts.values, "other"]


@sizes
@pytest.mark.parametrize("outer_size", [1, 2])
def test_a_group_of_workflows_has_one_result_for_each(shop, size, outer_size):
    parts = Parts(shop, size)

    result = group(parts.first() | parts.group() for _ in range(outer_size)).delay()

    shop.work()
    assert result.get(timeout=5) == [parts.values] * outer_size


@pytest.mark.parametrize("shape", ["task | group", "task | task | group", "other group | group"])
def test_a_workflow_that_ends_in_an_empty_group_is_unfinished_until_its_tasks_have_run(shop, shape):
    result = SHAPES[shape](Parts(shop, 0)).delay()

    assert not result.ready()


def test_an_empty_group_is_kept_although_another_app_is_the_current_one(shop):
    parts = Parts(shop, 0)
    with Celery(broker="memory://"):
        result = chain(parts.first(), parts.group(), parts.echo()).delay()

    assert shop.work() == ["first", []]
    assert result.get(timeout=5) == []


@pytest.mark.usefixtures("shop")
def test_an_app_without_a_plan_still_unrolls_a_group_of_one():
    with Celery(broker="memory://", set_as_current=False) as app:
        step = app.signature("step")

        assert (step | group([step])).tasks == (step, step)
