"""`celeriac check` reports the pools that cannot stop a task whose permit expires."""

import pytest

from celeriac import Policy, create_app
from celeriac.executors.interruptible import find_limits_that_pools_can_exceed
from celeriac.plan import read_plan

PLAN = """\
[celeriac]
name = "shop"
coordination = "{store}"
[queues.default]
[queues.heavy]
[pools.web]
queues = ["default"]
executor = "{executor}"
[pools.heavy]
queues = ["heavy"]
[limits.crm]
concurrency = 2
[limits.mail]
rate = "1/s"
[tasks."shop.sync"]
{policy}
"""


def sync():
    pass


@pytest.fixture
def warnings_for(tmp_path):
    def find(executor="threads", policy="concurrency = 1", store="redis://127.0.0.1:1/0"):
        (tmp_path / "celeriac.toml").write_text(PLAN.format(executor=executor, policy=policy, store=store))
        plan = read_plan(tmp_path / "celeriac.toml")
        with create_app(plan) as app:
            app.task(name="shop.sync", shared=False)(sync)
            # Tasks that other tests declared with `shared_task` belong to every app.
            for name in set(app.tasks) - {"shop.sync"}:
                del app.tasks[name]
            return list(find_limits_that_pools_can_exceed(plan, app))

    return find


@pytest.mark.parametrize("executor", ["threads", "solo", "asyncio"])
@pytest.mark.parametrize("policy", ["concurrency = 1", 'limit = "crm"', "unique = {}"])
def test_task_with_a_permit_is_reported_on_a_pool_that_cannot_stop_it(warnings_for, executor, policy):
    (warning,) = warnings_for(executor, policy)
    assert (warning.code, warning.severity) == ("PLAN-256", "warning")
    assert 'pool "web" can exceed the limits of shop.sync' in warning.message


@pytest.mark.parametrize(
    "change",
    [
        *({"executor": name} for name in ("processes", "prefork", "gevent", "eventlet")),
        {"policy": 'limit = "mail"'},
        {"policy": 'unique = { until = "start" }'},
        {"policy": 'concurrency = 1\nqueue = "heavy"'},
        {"policy": 'concurrency = 1\non_lease_loss = "continue"'},
        {"store": "sqlite:///state.db"},
    ],
)
def test_nothing_is_reported_without_a_risk_or_if_it_is_accepted(warnings_for, change):
    assert warnings_for(**change) == []


def test_policy_in_code_with_a_wrong_type_is_left_to_its_own_check(tmp_path):
    text = PLAN.format(executor="threads", policy="", store="redis://127.0.0.1:1/0")
    (tmp_path / "celeriac.toml").write_text(text)
    plan = read_plan(tmp_path / "celeriac.toml")
    with create_app(plan) as app:
        app.task(name="shop.mistyped", shared=False, policy=Policy(unique=True))(sync)
        warnings = list(find_limits_that_pools_can_exceed(plan, app))
    assert not any("shop.mistyped" in warning.message for warning in warnings)
