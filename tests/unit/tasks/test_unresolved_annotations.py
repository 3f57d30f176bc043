"""A name that cannot be resolved in an annotation affects only its own value, whoever reads the annotation."""

import sys
from types import ModuleType

import pytest

from celeriac import Policy, Unique
from celeriac.app.deployment.manifest import describe_app
from celeriac.cli.parameters import TaskParameters

#: The ways in which `Foreign`, `library` and `Mapping` can be unavailable.
PREAMBLES = {
    "for type checkers": "",
    "as text": "from __future__ import annotations",
    "failing lazy import": "lazy import absent as library\nlazy from absent import Foreign, Mapping",
    "failing lazy import as text": "from __future__ import annotations\nlazy from absent import Foreign",
    "incomplete at run time": "import json as library\nclass Foreign: ...\nlazy from collections.abc import Mapping",
}
TASKS = """
import enum
from typing import Literal
lazy from http import HTTPStatus

import celery
import pydantic

import celeriac

class Order(pydantic.BaseModel):
    number: int

type Placed = Order | None

@celeriac.task(app=app, shared=False, lazy=False, name="typed")
def typed(
    key: int,
    foreign: Foreign,
    prices: Mapping[int, library.types.Price[int]],
    pair: tuple[HTTPStatus, Foreign[int] | None, Later],
    kind: Literal[library.Kind.NEW] = None,
):
    return repr([foreign, prices, pair])

class Later(enum.IntEnum):
    ONE = 1

@app.task(shared=False, name="validated", pydantic=True)
def validated(order: Order, placed: Placed, foreign: Foreign[int]) -> Order:
    return Order(number=order.number + placed.number + len(foreign))

def count_down(self, number: int, foreign: library.Thing):
    if number:
        raise self.retry(kwargs={"number": number - 1}, countdown=0)
    return foreign

retried = app.task(shared=False, name="retried", bind=True)(count_down)

class CountDown(celery.Task):
    name = "retried_class"

    def run(self, number: int, foreign: library.Thing):
        return count_down(self, number, foreign)

retried_class = app.register_task(CountDown())
"""


@pytest.fixture(params=PREAMBLES)
def tasks(request, make_shop, monkeypatch):
    module = ModuleType("annotated_tasks")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    policy = Policy(key="key", concurrency=1, unique=Unique(key="key"))
    module.shop = make_shop(tasks={"typed": policy})
    module.app = module.shop.app
    exec(f"{PREAMBLES[request.param]}\n{TASKS}", vars(module))
    return module


def run(tasks, task, *args):
    result = task.delay(*args)
    tasks.shop.work(until=result.ready)
    return result.get(timeout=60)


def test_the_other_arguments_of_a_keyed_task_are_restored(tasks):
    arrived = run(tasks, tasks.typed, 1, (1, 2), {7: (3, 4)}, (200, (5,), 1))

    assert arrived == "[[1, 2], {7: [3, 4]}, (<HTTPStatus.OK: 200>, [5], <Later.ONE: 1>)]"


def test_pydantic_validates_the_other_arguments(tasks):
    assert run(tasks, tasks.validated, tasks.Order(number=1), {"number": 2}, [0]) == {"number": 4}


@pytest.mark.parametrize("name", ["retried", "retried_class"])
def test_a_retry_can_replace_an_argument(tasks, name):
    assert run(tasks, getattr(tasks, name), 1, "kept") == "kept"


def test_commands_know_the_other_parameters(tasks):
    parameters = TaskParameters(tasks.typed).named

    assert [parameters[name].types for name in ("key", "prices", "pair")] == [{int}, {dict}, {list}]
    assert parameters["kind"].choices == ()


def test_the_manifest_has_the_other_models(tasks):
    parameters = describe_app(tasks.shop.plan, tasks.app).tasks["validated"].parameters

    assert [each.model is not None for each in parameters] == [True, True, False]
