"""Sizing advice from recorded runs and from the tasks that are waiting now."""

import json
import time
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import pytest

from celeriac.doctor.advice import read_pool_advice
from celeriac.plan import Policy, Pool, Queue
from celeriac.plan.reading import read_plan
from celeriac.records import Description, Run, RunEvent
from celeriac.records.runs import RunStore
from celeriac.records.stats import PERIODS, StatsStore
from celeriac.runtime import System


def shop_with(system, slots, **fields):
    return system(
        queues={"default": Queue(max_wait=timedelta(seconds=20))},
        pools={"web": Pool(queues=("default",), executor="threads", concurrency=slots)},
        **fields,
    )


def record(shop, sent_and_started, run_s):
    """Record a run for each pair of times, which are relative to a full hour, at least two hours ago."""
    # The advice depends on how the runs fall into the intervals of the statistics.
    origin = time.time() // 3600 * 3600 - 7200
    runs = [
        Run(
            task_id=str(number),
            description=Description(task="shop.call", queue="default"),
            history=(
                RunEvent(origin + started, "running", sent_at=origin + sent),
                RunEvent(origin + started + run_s, "succeeded", run_s=run_s),
            ),
        )
        for number, (sent, started) in enumerate(sent_and_started)
    ]
    with closing(RunStore(shop.plan.state, shop.plan.folder)) as store:
        store.store_runs(runs)


def advised_slots(shop):
    with closing(StatsStore(shop.plan.state, shop.plan.folder)) as stats:
        (advice,) = read_pool_advice(System.loaded(shop.plan, shop.app), stats, PERIODS["day"])
    return advice.concurrency * advice.replicas


@pytest.mark.usefixtures("stopped_wall_clock")
def test_oversized_pool_shrinks_to_its_steady_load(system, monkeypatch):
    monkeypatch.setattr("celeriac.observe.sizing.cpu_count", lambda: 1)
    shop = shop_with(system, 50)
    record(shop, [(at, at) for at in range(0, 3600, 5)], run_s=20.0)

    assert 6 <= advised_slots(shop) <= 7  # Four slots are busy on average.


@pytest.mark.parametrize(("policy", "slots"), [(Policy(), 33), (Policy(rate="12/m"), 2)])
@pytest.mark.usefixtures("stopped_wall_clock")
def test_past_burst_enlarges_the_pool_unless_a_limit_held_it_back(system, policy, slots):
    shop = shop_with(system, 2, tasks={"shop.call": policy})
    record(shop, [(0, at) for at in range(0, 500, 5)], run_s=4.0)

    assert advised_slots(shop) == slots


@pytest.mark.parametrize(("state", "count"), [("revoked", 2), ("succeeded", 1)])
@pytest.mark.usefixtures("stopped_wall_clock")
def test_cancelled_hangs_and_one_long_run_do_not_enlarge_the_pool(system, state, count):
    shop = shop_with(system, 2)
    record(shop, [(at, at) for at in range(100)], run_s=0.01)
    started = time.time() // 3600 * 3600 - 3600
    history = (RunEvent(started, "running", sent_at=started), RunEvent(started + 600, state))
    description = Description(task="shop.call", queue="default")
    with closing(RunStore(shop.plan.state, shop.plan.folder)) as store:
        store.store_runs(
            [Run(task_id=f"long-{n}", description=description, history=history) for n in range(count)]
        )

    assert advised_slots(shop) == 2


@pytest.mark.usefixtures("stopped_wall_clock")
def test_waiting_tasks_count_before_any_of_them_has_run(system):
    shop = shop_with(system, 2)
    record(shop, [(at, at) for at in range(0, 3600, 100)], run_s=30.0)
    for _ in range(30):
        shop.send("shop.call", "default")

    assert advised_slots(shop) >= 30


NOISY_TASKS = """\
import time
from celery import signals

print("importing")

@signals.import_modules.connect
def check_like_django(**_):
    print("checking")
    time.sleep(0.3)
"""


@pytest.mark.slow
def test_stats_loads_a_noisy_app_once_and_prints_only_its_json(project):
    shop = project(tasks=NOISY_TASKS)
    record(SimpleNamespace(plan=read_plan(shop.folder)), [(0, 0)], run_s=1.0)

    ended = shop.celeriac("stats", "--json")

    assert [row["task"] for row in json.loads(ended.stdout)["tasks"]] == ["shop.call"]
    assert ended.stderr == "importing\n"
