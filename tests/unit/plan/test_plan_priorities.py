"""The warning about tasks of different priorities that share a rate."""

import re
import tomllib

import pytest
from msgspec.structs import replace

from celeriac.plan import Plan, Policy, check
from celeriac.plan.tables.tasks import SharedLimit

NAMED = SharedLimit(concurrency=2, rates={"requests": "60/m", "tokens": "30000/m"})
PLAIN = SharedLimit(rate="60/m")
BULK = Policy(limit="model")
COSTLY = Policy(limit="model", cost={"tokens": "size"})


def problems(limit, celery=None, **others):
    tasks = {"chat": Policy(limit="model", priority=9), **others}
    return check(Plan(limits={"model": limit}, tasks=tasks, celery=celery or {}))


@pytest.mark.parametrize(
    ("limit", "bulk"),
    [
        (NAMED, BULK),
        (NAMED, COSTLY),
        (NAMED, replace(BULK, priority=8)),
        (NAMED, replace(BULK, rates={"share": "2700/h", "requests": "60/m"})),
        (NAMED, replace(BULK, rate="2700/h")),
        (PLAIN, BULK),
        (PLAIN, replace(BULK, rate="1/s")),
        (SharedLimit(rate="1/s"), BULK),
        (SharedLimit(rate="60/m", concurrency=1), BULK),
        (SharedLimit(rate="10/s", rates={"tokens": "900/m"}), COSTLY),
    ],
)
def test_suggested_settings_end_the_warning(limit, bulk):
    (problem,) = problems(limit, bulk=bulk)
    assert (problem.code, problem.severity) == ("PLAN-168", "warning")
    lines = re.fullmatch("leave room by setting (.*) in this entry", problem.fix)[1]
    assert problems(limit, bulk=replace(bulk, **tomllib.loads(lines.replace(" and ", "\n")))) == []


@pytest.mark.parametrize(
    ("limit", "bulk"),
    [
        (NAMED, replace(BULK, priority=9)),
        (NAMED, replace(COSTLY, rates={"share": "45/m"})),
        (PLAIN, replace(BULK, rate="2700/h")),
        (SharedLimit(rate="60/m", concurrency=2), BULK),
        (SharedLimit(concurrency=1), BULK),
    ],
)
def test_no_warning_if_the_urgent_task_has_room(limit, bulk):
    assert problems(limit, bulk=bulk) == []


def test_rates_of_several_tasks_add_up():
    half = replace(BULK, rate="30/m")
    found = problems(PLAIN, first=half, second=half)
    assert [problem.fix for problem in found] == ['leave room by setting rate = "22/m" in this entry'] * 2


def test_rate_of_each_key_leaves_no_room():
    (problem,) = problems(PLAIN, bulk=replace(BULK, key="customer", rate="1/m"))
    assert "a limit of their own" in problem.fix


def test_lowest_first_reverses_the_priorities():
    (problem,) = problems(PLAIN, {"broker_transport_options": {"priority_order": "lowest_first"}}, bulk=BULK)
    assert '"bulk" then waits' in problem.message


def test_invalid_rate_is_reported_only_as_such():
    assert [problem.code for problem in problems(SharedLimit(rates={"a": "fast"}), bulk=BULK)] == ["PLAN-162"]
