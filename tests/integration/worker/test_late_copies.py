"""On every broker, a worker tells a new call with a used task id from a late copy of a call that has ended."""

from contextlib import closing
from uuid import uuid4

import pytest
from celery import Celery

from applications.crash_shop import broker_url
from celeriac import create_app, read_plan
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.records import LetterFilter
from celeriac.runtime import System
from faults.kills import keys
from servers.sqs_server import REGION
from support.waiting import eventually

PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"
results = "sqlite:///results.db"

[queues.default]

[pools.main]
queues = ["default"]
concurrency = 1
mingle = false

[records]

[celery]
broker_transport_options = {{ {options} }}
"""
TASKS = """
import os, signal
from pathlib import Path
import celeriac

def note(key):
    with open("started", "a") as file:
        file.write(f"{key}\\n")

@celeriac.task(name="report", bind=True, max_retries=1)
def report(self):
    celeriac.step("read", note, self.request.id)
    if not Path(f"repaired-{self.request.id}").exists():
        raise self.retry(countdown=0)

@celeriac.task(name="doubled", bind=True)
def doubled(self):
    key = self.request.id
    note(key)
    if Path(f"repaired-{key}").exists():
        return
    if not Path(f"doubled-{key}").exists():
        # As after a crash between a retry and its acknowledgement, the call now has two messages.
        Path(f"doubled-{key}").touch()
        self.signature_from_request(queue="late", retries=self.request.retries + 1).apply_async()
    if key == "poison":
        os.kill(os.getpid(), signal.SIGKILL)
    raise ValueError(key)
"""
LATE_POOL = """
[queues.late]

[pools.late]
queues = ["late"]
executor = "solo"
mingle = false
"""


@pytest.mark.timeout(400)
@pytest.mark.full(except_for=["redis"])
@pytest.mark.parametrize("broker", ["sqlite", "redis", "postgres", "rabbitmq", "sqs"])
def test_ended_call_stays_ended_and_its_id_can_be_used_again(request, project, broker):
    url = broker_url(broker, request)
    options = ""
    if broker == "sqs":
        url = request.getfixturevalue("sqs_server").url
        options = f'region = "{REGION}", queue_name_prefix = "{uuid4().hex}-", wait_time_seconds = 1'
    shop = project(plan=PLAN.format(broker=url, options=options) + LATE_POOL, tasks=TASKS)
    plan = read_plan(shop.folder / "celeriac.toml")
    shop.start_celeriac("worker", "main").wait_for_log("ready", within=120)

    def reaches(task_id, state):
        eventually(lambda: app.backend.get_task_meta(task_id, cache=False)["status"] == state, within=120)

    def letters_of(task_id):
        letters.record_queued_letters()
        return letters.matching(LetterFilter(states=("waiting",), task_id=task_id))

    with (
        create_app(plan) as app,
        Celery(broker=url, set_as_current=False) as stock,
        closing(DeadLetterService(System.loaded(plan, app))) as letters,
    ):
        senders = {"own": app}
        if broker in ("redis", "rabbitmq"):
            senders["stock"] = stock
        for task_id, sender in senders.items():
            for state in ("FAILURE", "SUCCESS"):
                sender.send_task("report", task_id=task_id, queue="default", declare=[])
                reaches(task_id, state)
                shop.write(f"repaired-{task_id}", "")

        for task_id in ("poison", "discarded"):
            app.send_task("doubled", task_id=task_id)
        poison = eventually(lambda: letters_of("poison"), within=120)
        letters.discard(eventually(lambda: letters_of("discarded"), within=120))
        late = shop.start_celeriac("worker", "late")
        for task_id in ("poison", "discarded"):
            late.wait_for_log(f"the call has ended ({task_id})", within=120)
            reaches(task_id, "FAILURE")
            shop.write(f"repaired-{task_id}", "")
        assert keys(shop, "started") == {"poison": 3, "discarded": 1, **dict.fromkeys(senders, 2)}
        assert (letters_of("poison"), letters_of("discarded")) == (poison, [])

        letters.replay(poison)
        app.send_task("doubled", task_id="discarded")
        reaches("poison", "SUCCESS")
        reaches("discarded", "SUCCESS")
