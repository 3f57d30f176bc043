"""What a plan says of batches."""

from datetime import timedelta

import pytest

from celeriac.backends import BACKENDS
from celeriac.errors import PlanError
from celeriac.plan import Batch, Debounce, Plan, Policy, Unique, check, read_plan
from celeriac.plan.rules.batches import BATCH_RESULT_BACKEND_SCHEMES

HOUR = timedelta(hours=1)
BATCH = Batch(size=10, wait=HOUR)


def codes(policy: Policy, **said: object) -> set[str]:
    return {
        each.code for each in check(Plan(tasks={"a": policy}, **{"broker": "redis://localhost/0", **said}))
    }


def test_batch_settings_are_read_from_a_file(tmp_path):
    path = tmp_path / "celeriac.toml"
    path.write_text('[tasks.a]\nkey = "row.customer"\nbatch = { size = 100, wait = "2s" }\n')
    policy = read_plan(path, environ={}).tasks["a"]
    assert policy.batch == Batch(size=100, wait=timedelta(seconds=2))
    assert policy.key == "row.customer"


@pytest.mark.parametrize(
    "said", ["size = 1", "size = 1001", 'wait = "2s"', 'size = 5, wait = "0s"', "size = 5, x = 1"]
)
def test_invalid_batch_settings_are_rejected(tmp_path, said):
    path = tmp_path / "celeriac.toml"
    path.write_text(f"[tasks.a]\nbatch = {{ {said} }}\n")
    with pytest.raises(PlanError):
        read_plan(path, environ={})


@pytest.mark.parametrize(
    ("policy", "code"),
    [
        (Policy(batch=BATCH, unique=Unique()), "PLAN-240"),
        (Policy(batch=BATCH, debounce=Debounce(quiet=HOUR)), "PLAN-240"),
        (Policy(batch=BATCH, expires=HOUR / 2), "PLAN-241"),
    ],
)
def test_conflicting_options_are_rejected(policy, code):
    assert code in codes(policy)


def test_compatible_options_are_accepted():
    assert not codes(Policy(batch=BATCH))
    assert not codes(Policy(batch=BATCH, key="row", concurrency=1, rate="10/s", expires=HOUR * 2))


def test_limited_backend_gets_a_warning():
    assert codes(Policy(batch=BATCH), results="rpc://") == {"PLAN-243"}


def test_known_result_backends_are_those_that_celeriac_implements():
    assert {*BATCH_RESULT_BACKEND_SCHEMES} == {"sqlite", *BACKENDS}
