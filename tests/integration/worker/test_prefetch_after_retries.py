"""A pool with `prefetch = 1` holds one task for each slot, although Celery raises the count for each retry."""

import json
import time
from contextlib import closing

import pytest

from applications.crash_shop import TASKS, CrashShop, broker_url
from support.waiting import eventually

pytestmark = pytest.mark.slow

RETRIES = """
from celeriac.worker import prefetch

prefetch._RAISE_AFTER_S = 600.0  # A stalled worker would otherwise seem to hold the retry for long.

@celeriac.task(name="retries", bind=True)
def retries(self, key):
    if not self.request.retries:
        note("left", key)
        raise self.retry(countdown=1.9)
    note("started", key)
    wait_for("open")
"""


@pytest.mark.full(except_for=["rabbitmq"])
@pytest.mark.parametrize("broker", ["rabbitmq", "redis", "sqlite"])
def test_retry_does_not_make_the_worker_fetch_another_task(project, request, broker):
    shop = CrashShop(project, broker_url(broker, request), 2, 'profile = "cpu"')
    shop.project.write("shop_tasks.py", TASKS + RETRIES)
    with closing(shop.app):
        shop.start_worker().wait_for_log(" ready.")
        for key in "abc":
            shop.send("retries", key)
        eventually(lambda: len(shop.count("started")) == 2, within=120)
        for key in "def":
            shop.send("work", key, gate="open")
        time.sleep(2)  # The worker has time to fetch too much.

        def count_waiting() -> int:
            queues = json.loads(shop.project.celeriac("status", "--json").stdout)["queues"]
            [queue] = [queue for queue in queues if queue["name"] == "default"]
            return queue["ready"] + (queue["delayed"] or 0)

        eventually(lambda: count_waiting() == 4, within=30)
