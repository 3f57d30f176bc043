"""Four faults each reach a webhook and a mail server once, with default settings. Pass `-s` to see the delays."""

import json
import os
import signal
import sys
import time
from contextlib import ExitStack, closing

import pytest

from servers.http_receiver import running_http_receiver
from servers.mail_receiver import running_mail_receiver
from servers.postgres_server import running_postgres
from servers.redis_server import running_redis

BASELINE_S = 1860
PLAN = """
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "{broker}"

[queues.default]
[queues.mail]

[pools.web]
queues = ["default"]
concurrency = 2

[pools.mail]
queues = ["mail"]
concurrency = 1

[tasks.mail]
queue = "mail"

[records]

[alerts]
notify = ["http://127.0.0.1:{port}/hook", "{mail}"]
"""
TASKS = """
import itertools, os, time
from contextlib import suppress
import celeriac

@celeriac.task(name="order")
def order(): pass

@celeriac.task(name="mail")
def mail(): pass

@celeriac.task(name="sync")
def sync(): pass

@celeriac.task(name="charge")
def charge():
    if os.path.exists("charge-fails"):
        raise ValueError("card of someone@example.org")

def send():
    celeriac.create_app()
    for task in itertools.cycle([order, mail, sync, charge]):
        time.sleep(0.4)
        if not os.path.exists(f"{task.name}-stops"):
            with suppress(Exception):
                task.delay()
"""


@pytest.mark.soak
@pytest.mark.timeout(4000)
@pytest.mark.parametrize("kind", ["redis", "postgres"])
def test_each_fault_is_announced_once(kind, project, tmp_path_factory, eventually, time_budget):
    with ExitStack() as stack:
        hook, mail = (
            stack.enter_context(running_http_receiver()),
            stack.enter_context(running_mail_receiver()),
        )
        folder = tmp_path_factory.mktemp(kind)
        server = stack.enter_context(running_redis(folder) if kind == "redis" else running_postgres())
        plan = PLAN.format(broker=server.url, port=hook.port, mail=mail.url)
        shop = stack.enter_context(closing(project(plan=plan, tasks=TASKS)))
        shop.start_celeriac("up", "--scale", "mail=0").wait_for_log("ready:", within=300)
        replica, pool = shop.start_celeriac("notifier"), shop.start_celeriac("worker", "mail")
        shop.start(sys.executable, "-c", "import shop_tasks; shop_tasks.send()")

        def messages(event):
            return [each for each in map(json.loads, hook.bodies("/hook")) if each["event"] == event]

        def expect(event, word):
            began = time.monotonic()

            def has_arrived():
                subjects = [each["Subject"] for each in mail.messages]
                texts = [each["text"] for each in messages(event) if word in each["title"]]
                return texts and texts[0].partition("\n")[0] in subjects

            eventually(has_arrived, within=400, every=1)
            print(f"{kind}: {word} {event} after {time.monotonic() - began:.0f}s", flush=True)
            if event == "opened":
                time_budget(time.monotonic() - began, 180)

        try:
            time.sleep(BASELINE_S)
            stop = shop.write("sync-stops", "")
            expect("opened", "sync")
            failure = shop.write("charge-fails", "")
            expect("opened", "charge")
            pool.stop()
            expect("opened", "mail")
            time.sleep(60)  # The symptoms of each fault have time to appear.
            stop.unlink(), failure.unlink(), shop.start_celeriac("worker", "mail")
            for word in ("mail", "sync", "charge"):
                expect("ended", word)
            os.kill(server.pid, signal.SIGKILL) if kind == "redis" else server.kill()
            expect("opened", "broker")
            time.sleep(45)
            if kind == "redis":
                shop.start("redis-server", "--port", str(server.port), "--bind", "127.0.0.1", "--save", "")
            else:
                server.start()
            expect("ended", "broker")
            time.sleep(60)
        finally:
            print(*(json.loads(each)["text"] for each in hook.bodies("/hook")), sep="\n\n")
        assert replica.is_running()
        assert b"someone" not in b"".join(hook.bodies("/hook"))
        opened = [each["title"] for each in messages("opened")]
        assert len([title for title in opened if "broker" not in title]) == 3
        # When PostgreSQL fails, so do all the stores through which the two notifiers could coordinate.
        assert len(opened) in ((4,) if kind == "redis" else (4, 5))
        assert len(mail.messages) == len(hook.bodies("/hook")) == 2 * len(opened)
        recorded = json.loads(shop.celeriac("incidents", "--json").stdout)
        assert len(recorded) == len(opened)
        assert all(each["ended_at"] for each in recorded)
