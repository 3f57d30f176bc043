"""When the broker refuses a retry, a next step or a dead letter, the worker holds the message and waits."""

from __future__ import annotations

import time

import pytest

from celeriac.errors import QueueFull
from servers.crash_shop import CrashShop
from servers.redis_faults import FaultyRedis
from servers.waiting import eventually

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def server(tmp_path_factory):
    server = FaultyRedis(tmp_path_factory.mktemp("redis"))
    yield server
    server.kill()


@pytest.mark.full(except_for=["processes"])
@pytest.mark.parametrize("executor", ["processes", "prefork", "threads"])
def test_no_function_runs_again_because_of_an_outage(project, server, executor):
    shop = CrashShop(project, server.url, 4, f'executor = "{executor}"')
    worker = shop.start_worker()
    worker.wait_for_log("ready.")
    first = shop.app.signature("work", ("first",), {"gate": "open"})
    last = (first | shop.app.signature("work", ("second",), immutable=True)).delay()
    shop.send("broken", "broken", gate="open")
    replaced = shop.send("replaced", "replaced", gate="open")
    eventually(lambda: len(shop.count("started")) == 3)
    flaky = shop.app.send_task("flaky", ("flaky", "open"), time_limit=8)
    eventually(lambda: len(shop.count("started")) == 4)
    server.kill()
    shop.project.write("open", "")
    limit_ends_at = time.monotonic() + 9
    eventually(lambda: worker.log.count("keeps its message") == 3 and "its message is held" in worker.log)
    eventually(lambda: time.monotonic() > limit_ends_at)
    server.start()
    assert (last.get(90), flaky.get(90), replaced.get(90)) == ("second", None, "two")
    assert eventually(shop.dead_letters) == {"broken": "failed"}
    assert shop.count("started") == dict.fromkeys(
        ["first", "second", "broken", "replaced", "one", "two"], 1
    ) | {"flaky": 2}


def test_stopping_worker_gives_up_and_leaves_the_task_in_its_queue(project, server):
    shop = CrashShop(project, server.url, 1)
    worker = shop.start_worker()
    first = shop.app.signature("work", ("first",), {"gate": "open"})
    last = (first | shop.app.signature("work", ("second",), immutable=True)).delay()
    eventually(lambda: shop.count("started"))
    server.kill()
    shop.project.write("open", "")
    worker.wait_for_log("keeps its message")
    worker.stop()
    assert "stop timeout" not in worker.log
    server.start()
    shop.start_worker()
    assert last.get(90) == "second"
    assert shop.dead_letters() == {}


def test_retry_into_a_full_queue_does_not_block_the_slot_that_would_empty_it(project, rabbitmq_server):
    shop = CrashShop(project, rabbitmq_server.new_vhost(), 1, queue='max_length = 2\nwhen_full = "reject"')
    shop.start_worker().wait_for_log("ready.")
    flaky = shop.send("flaky", "flaky", gate="open")
    eventually(lambda: shop.count("started"))
    accepted = []
    with pytest.raises(QueueFull):
        for number in range(20):
            accepted.append(shop.send("work", f"filler-{number}"))
    shop.project.write("open", "")
    assert flaky.get(240) is None
    assert [result.get(60) for result in accepted] == [result.id for result in accepted]
    assert (shop.count("started")["flaky"], shop.dead_letters()) == (2, {})
