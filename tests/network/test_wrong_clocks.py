"""Countdowns, retries and `expires`, with a worker whose clock is ten minutes wrong."""

import sys
import time
from uuid import uuid4

import pytest
from network_deployment import compile_wrong_clock

from servers.sqs_server import REGION
from support.waiting import eventually

PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "sqlite:///.celeriac/results.db"
[celery]
broker_transport_options = {options}
[sending]
deadline = "60s"
[queues.default]
[pools.all]
queues = ["default"]
concurrency = 1
mingle = false
"""
TASKS = """
import time
from celery import shared_task

def note(name):
    with open("history", "a") as history:
        print(name, time.monotonic(), file=history)

@shared_task(name="step", bind=True)
def step(self, name):
    note(f"{name}-{self.request.retries}")
    if name == "delayed" and not self.request.retries:
        raise self.retry(countdown=1.5)
"""
SEND = """
import celeriac
celeriac.create_app()
from shop_tasks import note, step
step.apply_async(("expired",), expires=-700)
note("sent")
step.apply_async(("delayed",), countdown=1.5, expires=400)
"""


@pytest.mark.full(except_for=["rabbitmq-600"])
@pytest.mark.parametrize("skew_s", [600, -600])
@pytest.mark.parametrize("broker", ["rabbitmq", "sqs", "redis", "postgres"])
def test_delays_and_expiry_follow_the_senders_clock(broker, skew_s, project, request, tmp_path, time_budget):
    server, options = request.getfixturevalue(f"{broker}_server"), "{}"
    if broker == "sqs":
        options = f'{{ region = "{REGION}", queue_name_prefix = "{uuid4().hex}-", wait_time_seconds = 1 }}'
    elif broker == "redis":
        server.flush()
    create = getattr(server, "new_vhost", None) or getattr(server, "new_database", lambda: server.url)
    shop = project(plan=PLAN.format(broker=create(), options=options), tasks=TASKS)
    clock = (f"LD_PRELOAD={compile_wrong_clock(tmp_path)}", f"NETWORK_TEST_SKEW={skew_s}")
    shop.start("env", *clock, "celeriac", "worker", "all").wait_for_log("ready.")
    shop.run(sys.executable, "-c", SEND).check_returncode()

    def history() -> dict[str, float]:
        lines = (shop.folder / "history").read_text().split("\n")[:-1]
        return {name: float(at) for name, at in map(str.split, lines)}

    eventually(lambda: "delayed-1" in history(), within=120)
    at = history()
    assert "expired-0" not in at
    # Redis and PostgreSQL round a delay to milliseconds.
    assert min(at["delayed-0"] - at["sent"], at["delayed-1"] - at["delayed-0"]) >= 1.49
    time_budget(time.monotonic() - at["sent"], 10)
