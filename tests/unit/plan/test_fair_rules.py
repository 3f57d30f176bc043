"""The plan's rules for fair limits and ordered keys."""

import pytest

from celeriac import Plan, Policy, Unique
from celeriac.errors import PlanError
from celeriac.plan import Sending, SharedLimit, Spool, check

FAIR = {"imports": SharedLimit(concurrency=4, fair=True)}


def codes_of(policy: Policy, limits: dict[str, SharedLimit]) -> list[str]:
    try:
        return [problem.code for problem in check(Plan(tasks={"shop.*": policy}, limits=limits))]
    except PlanError as error:
        return [error.code]


@pytest.mark.parametrize(
    ("policy", "limits", "codes"),
    [
        (Policy(limit="imports", key="customer", concurrency=1, ordered=True), FAIR, []),
        (Policy(limit="imports", key="customer"), FAIR, []),
        (
            Policy(limit="imports", key="customer"),
            {"imports": SharedLimit(rate="1/s", fair=True)},
            ["PLAN-212"],
        ),
        (Policy(concurrency=2, ordered=True), {}, []),
        (Policy(ordered=True), {}, ["PLAN-211"]),
        (Policy(concurrency=1, ordered=True, unique=Unique(on_conflict="replace", key="")), {}, ["PLAN-211"]),
        (Policy(concurrency=2, ordered=True, unique=Unique(on_conflict="cancel")), {}, []),
    ],
)
def test_fair_and_ordered_need_their_limits(policy, limits, codes):
    assert codes_of(policy, limits) == codes


def test_a_spool_is_accepted_beside_ordered_tasks():
    plan = Plan(tasks={"shop.*": Policy(concurrency=1, ordered=True)}, sending=Sending(spool=Spool()))
    assert [(problem.code, problem.severity) for problem in check(plan)] == []
