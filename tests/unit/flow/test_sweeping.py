"""Whether a worker has a reason to sweep, and which limits it considers declared."""

import pytest

from celeriac import Batch, Policy
from celeriac.plan import SharedLimit


def test_a_worker_without_flow_control_does_not_sweep(make_shop):
    shop = make_shop()
    shop.work()
    assert not shop.flow.sweeper.may_have_blocked_tasks()


def test_a_worker_sweeps_if_only_a_policy_in_its_code_has_a_limit(make_shop):
    shop = make_shop()

    def limited(): ...

    shop.task(limited, policy=Policy(concurrency=1), lazy=False)
    assert shop.flow.sweeper.may_have_blocked_tasks()


def test_a_worker_sweeps_once_another_process_has_sent_a_dependent(make_shop):
    worker, sender = make_shop(), make_shop()
    sender.a.apply_async(after=["load"])
    worker.flow.overrides.refresh()
    assert worker.flow.sweeper.may_have_blocked_tasks()


@pytest.mark.parametrize(
    ("policy", "declared"),
    [
        (None, []),
        (Policy(concurrency=1), [("task", "a")]),
        (Policy(concurrency=1, key="key"), [("task", "a=")]),
        (Policy(batch=Batch(size=2)), [("batch", "a")]),
    ],
    ids=["none", "task", "keyed", "batch"],
)
def test_a_task_declares_only_the_kind_of_limit_that_its_policy_has(make_shop, policy, declared):
    rules = make_shop(policy).flow.rules
    limits = [("task", "a"), ("task", "a="), ("batch", "a"), ("limit", "a")]
    assert [limit for limit in limits if rules.is_limit_declared_in_plan(*limit)] == declared


def test_a_shared_limit_is_only_declared_if_it_has_a_concurrency(make_shop):
    shop = make_shop(limits={"db": SharedLimit(concurrency=1), "api": SharedLimit(rate="1/s")})
    assert shop.flow.rules.is_limit_declared_in_plan("limit", "db")
    assert not shop.flow.rules.is_limit_declared_in_plan("limit", "api")


def test_a_worker_announces_the_limits_of_its_tasks_and_no_others(make_shop):
    shop = make_shop(Policy(concurrency=1), Policy(batch=Batch(size=2)))
    assert {"a", "b"} <= set(shop.app.tasks)
    assert shop.flow.rules.limit_names_of_registered_tasks() == {"task/a", "batch/b"}
