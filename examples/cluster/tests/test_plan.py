"""Tests of the queues, workers, retries, results and environments in celeriac.toml."""

from datetime import timedelta
from pathlib import Path

import pytest

from celeriac import create_app, read_plan
from celeriac.plan import policy_for
from celeriac.tasks import next_delay

PLAN = Path(__file__).parents[1] / "celeriac.toml"
MODULES = ("orders", "sync", "workflow", "data", "monitoring", "housekeeping")


@pytest.fixture
def plan():
    return read_plan(PLAN)


def test_the_more_urgent_the_work_the_bigger_its_number(plan):
    policies = [policy_for(plan, f"catalogue.{module}.any") for module in MODULES]
    assert [(each.queue, each.priority) for each in policies] == [
        ("high_priority_queue", 9), ("sync_queue", 7), ("workflow_queue", 6),
        ("data_queue", 5), ("monitoring_queue", 3), ("celery", 1),
    ]  # fmt: skip
    assert plan.pools["everything"].queues == (*(each.queue for each in policies), "dead_letter")


def test_each_kind_of_work_has_its_workers(plan):
    found = {
        name: (pool.executor, pool.concurrency, pool.replica_range.min, pool.replica_range.max)
        for name, pool in plan.pools.items()
        if name != "everything"
    }
    assert found == {
        "high": ("prefork", 4, 2, 2),
        "sync": ("gevent", 50, 1, 1),
        "workflow": ("threads", 4, 1, 1),
        "data": ("prefork", 8, 3, 6),
        "default": ("prefork", 4, 2, 2),
    }
    assert {pool.grace for name, pool in plan.pools.items() if name != "everything"} == {timedelta(minutes=1)}


def test_the_worker_for_everything_is_the_one_recommended_for_production(plan):
    pool = plan.pools["everything"]
    assert (pool.executor, pool.autoscale.min, pool.autoscale.max) == ("prefork", 2, 10)
    assert (pool.replicas, pool.concurrency, pool.prefetch, pool.max_tasks_per_child) == (3, 8, 1, 1000)
    assert (pool.soft_time_limit, pool.time_limit) == (timedelta(minutes=55), timedelta(hours=1))


def test_a_supplier_is_asked_again_after_one_two_and_four_minutes(plan):
    retry = policy_for(plan, "catalogue.sync.fetch").retry
    delays = [next_delay(attempt, retry, 1.0) for attempt in range(1, retry.limit + 1)]
    assert delays == [timedelta(minutes=1), timedelta(minutes=2), timedelta(minutes=4)]


def test_five_failures_stop_the_requests_for_a_minute(plan):
    breaker = policy_for(plan, "catalogue.sync.fetch").breaker
    assert (breaker.failures, breaker.cool_down) == (5, timedelta(minutes=1))


def test_forecasts_are_kept_for_an_hour_and_checks_not_at_all(plan):
    assert policy_for(plan, "catalogue.data.forecast").results.expires == timedelta(hours=1)
    assert policy_for(plan, "catalogue.monitoring.check").results.ignore


def test_celery_is_told_to_lose_nothing(plan):
    conf = create_app(plan).conf
    assert (conf.task_acks_late, conf.task_reject_on_worker_lost) == (True, True)
    assert (conf.broker_connection_retry_on_startup, conf.broker_connection_max_retries) == (True, 10)
    assert conf.broker_heartbeat == 30
    assert plan.celery["broker_transport_options"] == {"wait_replicas": 1}
    assert (conf.result_expires, conf.result_compression) == (timedelta(days=7).total_seconds(), "gzip")
    assert (conf.task_serializer, list(conf.accept_content)) == ("json", ["json"])


def test_staging_has_two_small_workers_verbose_logs_and_short_lived_results():
    plan = read_plan(PLAN, env="staging")
    assert {name: pool.replicas for name, pool in plan.pools.items() if pool.replicas} == {"everything": 2}
    size = plan.pools["everything"].resources
    assert (size.cpu, size.memory, size.cpu_reserved, size.memory_reserved) == ("1", 2**30, "0.5", 2**29)
    assert (plan.logs.level, plan.celery["result_expires"]) == ("DEBUG", 86_400)


def test_production_has_three_workers_for_every_queue_and_json_logs():
    plan = read_plan(PLAN, env="production")
    for queue in plan.queues:
        assert sum(pool.replica_range.min for pool in plan.pools.values() if queue in pool.queues) >= 3
    assert (plan.logs.format, plan.celery["result_expires"]) == ("json", 7 * 86_400)
