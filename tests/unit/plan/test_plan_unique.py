"""What a plan says of unique and debounced tasks."""

from datetime import timedelta

import pytest

from celeriac.plan import Debounce, Plan, Policy, Schedule, Unique, check, read_plan
from celeriac.plan.check import check_policies

SHARED = {"broker": "redis://localhost/0"}
HOUR = timedelta(hours=1)


def codes(policy: Policy) -> set[str]:
    return {each.code for each in check(Plan(tasks={"a": policy}, **SHARED))}


def test_unique_settings_are_read_from_a_file(tmp_path):
    path = tmp_path / "celeriac.toml"
    path.write_text(
        '[tasks.a]\nkey = "account"\nunique = { until = "1h", on_conflict = "drop" }\n'
        '[tasks.b]\ndebounce = { quiet = "5s", at_most = "1m" }\n'
    )
    plan = read_plan(path, environ={})
    assert plan.tasks["a"].unique == Unique(until="1h", on_conflict="drop")
    assert plan.tasks["b"].debounce == Debounce(quiet=timedelta(seconds=5), at_most=timedelta(minutes=1))


@pytest.mark.parametrize(
    ("policy", "code"),
    [
        (Policy(unique=Unique(), debounce=Debounce(quiet=HOUR)), "PLAN-230"),
        (Policy(unique=Unique(until="soon")), "PLAN-231"),
        (Policy(unique=Unique(on_conflict="replace")), "PLAN-232"),
        (Policy(unique=Unique(until="start", on_conflict="again")), "PLAN-233"),
        (Policy(unique=Unique(until="1h", on_conflict="cancel")), "PLAN-233"),
        (Policy(key="x", unique=Unique(until="1h", on_conflict="replace")), "PLAN-233"),
        (Policy(debounce=Debounce(quiet=HOUR, at_most=HOUR / 2)), "PLAN-234"),
        (Policy(debounce=Debounce(quiet=HOUR), expires=HOUR / 2), "PLAN-236"),
    ],
)
def test_conflicting_options_are_rejected(policy, code):
    assert code in codes(policy)


@pytest.mark.parametrize(
    "policy",
    [
        Policy(unique=Unique()),
        Policy(key="x", unique=Unique(on_conflict="replace")),
        Policy(key="x", unique=Unique(until="start", on_conflict="replace")),
        Policy(unique=Unique(on_conflict="again")),
        Policy(unique=Unique(on_conflict="cancel")),
        Policy(key="x", debounce=Debounce(quiet=HOUR)),
    ],
)
def test_compatible_options_are_accepted(policy):
    assert not codes(policy)


def test_cancelling_is_refused_on_a_broker_that_cannot_stop_tasks():
    plan = Plan(tasks={"a": Policy(unique=Unique(on_conflict="cancel"))}, broker="sqs://")
    assert "PLAN-540" in {each.code for each in check(plan)}
    (in_code,) = [
        found.problem
        for found in check_policies(Plan(broker="sqs://"), plan.tasks)
        if found.problem.code == "PLAN-540"
    ]
    assert in_code.at == "the policy of a, Policy.unique.on_conflict"


def test_list_of_one_argument_stays_a_list(tmp_path):
    (tmp_path / "celeriac.toml").write_text('[tasks.a]\nunique = { key = ["doc"] }')
    assert read_plan(tmp_path / "celeriac.toml").tasks["a"].unique.key == ("doc",)


@pytest.mark.parametrize(
    ("trigger", "at_most", "is_refused"),
    [
        ({"every": timedelta(minutes=1)}, None, True),
        ({"cron": "*/2 * * * *"}, None, True),
        ({"every": timedelta(minutes=1)}, timedelta(minutes=5), False),
        ({"every": timedelta(minutes=1), "overlap": "skip"}, None, False),
        ({"every": timedelta(minutes=1), "overlap": "queue"}, None, False),
        ({"every": timedelta(minutes=3)}, None, False),
        ({"cron": "* 9-17 * * *"}, None, False),
        ({"cron": "* * * * mon"}, None, False),
    ],
)
def test_schedule_that_a_debounce_would_postpone_for_ever_is_refused(trigger, at_most, is_refused):
    debounce = Debounce(quiet=timedelta(minutes=2), at_most=at_most)
    plan = Plan(tasks={"a": Policy(debounce=debounce)}, schedules={"often": Schedule(task="a", **trigger)})
    assert ("PLAN-541" in {each.code for each in check(plan)}) == is_refused
