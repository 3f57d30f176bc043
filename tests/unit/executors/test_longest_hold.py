"""How long a worker may hold a message, and when RabbitMQ's consumer timeout is too short for that."""

import math
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.concurrency import get_implementation

from celeriac.errors import BrokerError
from celeriac.executors.time_limits import longest_hold_s
from celeriac.plan import Plan
from celeriac.transports.rabbitmq import consumer_timeout
from celeriac.transports.rabbitmq.management import Policy
from celeriac.transports.rabbitmq.policies import PolicyValue, QueueWithPolicies

HOUR, DAY = 3600, 86_400


def run():
    pass


def hold_s(*tasks, executor="prefork", timeout=HOUR, prefetch=1, queues=("default",), **settings):
    app = Celery("shop", set_as_current=False, task_default_queue="default", **settings)
    names = {
        app.task(name=f"shop.{number}", shared=False, **options)(run).name
        for number, options in enumerate(tasks)
    }
    # Tasks that other tests declared with `shared_task` belong to every app.
    for name in set(app.tasks) - names:
        del app.tasks[name]
    pool = object.__new__(get_implementation(executor))
    pool.options = {"timeout": timeout}
    return longest_hold_s(Plan(), SimpleNamespace(app=app, pool=pool, prefetch_multiplier=prefetch), queues)


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_hold_is_the_longest_limit_of_the_tasks_that_reach_the_worker():
    assert hold_s({}, {"time_limit": 60}) == HOUR
    assert hold_s({"time_limit": 60}) == 60
    assert hold_s({}, {"time_limit": DAY}) == DAY
    assert hold_s({}, {"time_limit": DAY, "queue": "heavy"}) == HOUR
    assert hold_s({"soft_time_limit": 90}, timeout=None) == 90
    assert hold_s({}, beat_schedule={"nightly": {"task": "shop.0", "options": {"time_limit": DAY}}}) == DAY


def test_hold_includes_the_wait_behind_other_prefetched_messages():
    assert hold_s({}, prefetch=4, queues=("default", "mail")) == 8 * HOUR


def test_hold_is_infinite_without_an_enforced_limit():
    assert hold_s({}, timeout=0) == math.inf
    assert hold_s({"time_limit": 60}, executor="threads") == math.inf
    assert hold_s({}, prefetch=0) == math.inf


def test_consumer_timeout_is_never_shorter_than_one_that_was_chosen():
    assert consumer_timeout.timeout_ms(HOUR, 30 * DAY, {}) == 30 * DAY * 1000
    assert consumer_timeout.timeout_ms(HOUR, None, {"x-consumer-timeout": 10**11}) == 10**11


@pytest.mark.parametrize(
    ("hold", "stated_s", "policy_s", "warning"),
    [
        (HOUR, None, None, "for 1h, but RabbitMQ redelivers it after 30m"),
        (600, None, None, None),
        (HOUR, 2 * HOUR, None, None),
        (HOUR, None, 2 * HOUR, None),
        (HOUR, 2 * HOUR, 300, "after 5m"),
        (math.inf, None, None, "for any time"),
        (math.inf, DAY, None, None),
    ],
)
def test_old_server_gets_a_warning_if_its_timeout_is_too_short(caplog, hold, stated_s, policy_s, warning):
    definition = {"consumer-timeout": PolicyValue(policy_s * 1000, Policy("p", "", {}))} if policy_s else {}

    consumer_timeout.warn_if_too_short(
        hold, stated_s, ["jobs"], [QueueWithPolicies("jobs", "tasks", "quorum", {}, definition)]
    )

    assert [warning in message for message in caplog.messages] == ([True] if warning else [])


@pytest.mark.parametrize("value", ["2h", 0, True])
def test_stated_timeout_must_be_a_number_of_seconds(value):
    with pytest.raises(BrokerError, match="`consumer_timeout` is"):
        consumer_timeout.stated_timeout_s({"consumer_timeout": value})
