"""Limits, pauses and overrides follow a task into a narrower entry, and through a rename."""

from datetime import timedelta

import pytest

from celeriac import Policy
from celeriac.control.policies import pausing
from celeriac.control.policies.limit_usage import read_limit_groups
from celeriac.control.policies.limits import override_limit
from celeriac.flow.interventions.overrides import LimitOverride, PauseAndOverrideStore
from celeriac.runtime import System

MINUTE = timedelta(minutes=1)


def capacity_of(shop, task, key="k"):
    shop.flow.overrides.refresh()
    policy = shop.flow.context.policy_for_task(task)
    (limit,) = shop.flow.rules.concurrency_limits_for(policy, task, key)
    return limit.capacity


@pytest.mark.parametrize("narrower", [Policy(time_limit=MINUTE), Policy(rate="100/s")], ids=["time", "rate"])
@pytest.mark.parametrize("ordered", [True, None])
def test_a_task_with_its_own_entry_waits_in_the_line_of_its_glob(make_shop, narrower, ordered):
    shop = make_shop(b=narrower, tasks={"[ab]": Policy(key="key", concurrency=1, ordered=ordered)})
    shop.a.delay(1)
    second = shop.b.delay(2)
    assert shop.blocked() == [second.id]
    (group,) = (group for group in read_limit_groups(shop.plan) if group.total.waiting)
    assert (group.total.name, group.total.concurrency) == ("[ab]", 1)
    assert shop.work(second.ready) == [1, 2]


def test_an_entry_that_repeats_a_limit_has_its_own_count(make_shop):
    shop = make_shop(b=Policy(concurrency=1), tasks={"[ab]": Policy(key="key", concurrency=1)})
    shop.a.delay(1)
    shop.b.delay(2)
    assert shop.blocked() == []


def test_the_override_of_an_entry_reaches_a_task_that_inherits_its_limit(make_shop):
    shop = make_shop(b=Policy(rate="100/s"), tasks={"[ab]": Policy(key="key", concurrency=1)})
    override_limit(System.loaded(shop.plan, shop.app), "[ab]", 3, None)
    assert capacity_of(shop, "b") == 3


@pytest.fixture(params=["plan", "code"])
def renamed(request, make_shop):
    """Return an app whose task "new" used to be "old"."""
    in_plan = ("old",) if request.param == "plan" else None
    shop = make_shop(tasks={"new": Policy(key="key", concurrency=4, former_names=in_plan)})

    def new(key="k"):
        shop.ran.append(key)

    shop.new = shop.task(new, policy=Policy(former_names=None if in_plan else ("old",)))
    assert "new" in shop.app.tasks
    return shop


def test_a_pause_of_a_former_name_holds_the_task_until_its_new_name_is_resumed(renamed):
    PauseAndOverrideStore(renamed.plan.name, renamed.flow.store).pause("task:old")
    result = renamed.new.delay()
    assert renamed.work(lambda: renamed.blocked() == [result.id]) == []
    assert pausing.resume(System.loaded(renamed.plan, renamed.app), ["task:new"]) == ["task:new"]
    assert renamed.work(result.ready) == ["k"]


def test_an_override_of_a_former_name_applies_until_the_new_name_is_reset(renamed):
    store = PauseAndOverrideStore(renamed.plan.name, renamed.flow.store)
    store.override_limit("old", LimitOverride(concurrency=2, instead_of=(4, None)))
    store.override_limit("old=slow", LimitOverride(concurrency=1, instead_of=(4, None)))
    assert (capacity_of(renamed, "new"), capacity_of(renamed, "new", "slow")) == (2, 1)
    override_limit(System.loaded(renamed.plan, renamed.app), "new", None, None)
    assert (capacity_of(renamed, "new"), capacity_of(renamed, "new", "slow")) == (4, 1)
