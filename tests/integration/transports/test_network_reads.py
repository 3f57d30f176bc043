"""`celeriac queues`, `status` and `why` on RabbitMQ and Redis."""

import json

import pytest

from support.waiting import eventually

PLAN = """\
[celeriac]
name = "shop"
imports = ["shop_tasks"]
broker = "${SHOP_BROKER}"

[queues.default]
max_wait = "30s"
[queues.slow]

[pools.web]
queues = ["default"]
executor = "solo"

[pools.away]
queues = ["slow"]
executor = "solo"
replicas = 0
"""
SLEEP = """\
import time
from celery import shared_task

@shared_task(name="shop.sleep")
def sleep(seconds):
    time.sleep(seconds)
"""


@pytest.fixture(params=["rabbitmq", "redis"])
def shop(request, project):
    if request.param == "rabbitmq":
        url = request.getfixturevalue("rabbitmq_server").new_vhost()
    else:
        server = request.getfixturevalue("redis_server")
        server.flush()
        # Consumers from other tests may still be renewing their leases in database 0.
        url = server.database(14)
    return project(plan=PLAN, environ={"SHOP_BROKER": url})


@pytest.mark.full
def test_queues_and_workers_of_a_network_broker_are_reported(shop):
    for queue in ("slow", "slow", "default"):
        assert shop.celeriac("send", "shop.add", "1", "2", "--queue", queue).returncode == 0

    def sizes():
        listed = json.loads(shop.celeriac("queues", "--json").stdout)["queues"]
        return {each["name"]: (each["ready"], each["is_unread"]) for each in listed}

    expected = {"default": 1, "slow": 2, "celeriac.dead": 0}
    eventually(lambda: {name: ready for name, (ready, _) in sizes().items()} == expected)
    shop.start_celeriac("worker", "web").wait_for_log("ready.", within=60)
    eventually(lambda: sizes()["default"][0] == 0, within=60)

    def consumers():
        status = json.loads(shop.celeriac("status", "--json").stdout)
        assert status["broker_error"] is None
        return [consumer for consumer in status["consumers"] if consumer["queues"] and consumer["pid"]]

    # A worker that replies late is missing from the status.
    [worker] = eventually(consumers)
    assert worker["name"].startswith("web-1@")
    assert worker["queues"] == ["default"]
    assert worker["pid"] > 0
    eventually(lambda: "web-1@" in shop.celeriac("status").stdout)


def test_queue_without_a_worker_is_reported(rabbitmq_server, project):
    shop = project(plan=PLAN, environ={"SHOP_BROKER": rabbitmq_server.new_vhost()})
    assert shop.celeriac("send", "shop.add", "1", "2", "--queue", "slow").returncode == 0
    eventually(lambda: "slow has 1 pending task and no worker" in shop.celeriac("queues").stdout)


def test_unavailable_broker_is_a_coded_error(project):
    shop = project(plan=PLAN, environ={"SHOP_BROKER": "amqp://me:secret@127.0.0.1:1//"})
    for asked in (["queues"], ["cancel", "t-1"], ["cancel", "--task", "shop.*", "--running", "--yes"]):
        refused = shop.celeriac(*asked)
        assert refused.returncode == 1
        assert refused.stderr.startswith("BROKER-013")
        assert "secret" not in refused.stderr


@pytest.mark.full
def test_rejected_rabbitmq_login_is_reported_and_retried(rabbitmq_server, project):
    url = rabbitmq_server.url.replace(":guest@", ":secret@")
    shop = project(plan=PLAN, environ={"SHOP_BROKER": url})
    refused = shop.celeriac("send", "shop.add", "1", "2")
    assert refused.returncode == 1
    assert refused.stderr.startswith("SEND-001")
    assert "RabbitMQ refuses this connection: ACCESS_REFUSED" in refused.stderr
    assert "check user, password and virtual host" in refused.stderr
    assert "secret" not in refused.stderr
    worker = shop.start_celeriac("worker", "web")
    worker.wait_for_log("Trying again in 2.00 seconds", within=60)
    assert "BROKER-040" in worker.log


@pytest.mark.full
def test_why_finds_a_running_task_on_rabbitmq(rabbitmq_server, project):
    plan = PLAN.replace('executor = "solo"', 'executor = "prefork"\nconcurrency = 1', 1)
    shop = project(plan=plan, tasks=SLEEP, environ={"SHOP_BROKER": rabbitmq_server.new_vhost()})
    shop.start_celeriac("worker", "web")
    running = shop.celeriac("send", "shop.sleep", "600").stdout.strip()
    eventually(lambda: "shop.sleep is running on web-1@" in shop.celeriac("why", running).stdout, within=60)
    unknown = shop.celeriac("why", "t-1")
    assert unknown.returncode == 1
    assert "set task_send_sent_event = true" in unknown.stdout


@pytest.mark.full
def test_management_api_provides_the_unacked_count(rabbitmq_server, project):
    plan = PLAN.replace("[celeriac]\n", '[celeriac]\nbroker_api = "${SHOP_API}"\n')
    environ = {"SHOP_BROKER": rabbitmq_server.new_vhost(), "SHOP_API": rabbitmq_server.api}
    shop = project(plan=plan, tasks=SLEEP, environ=environ)
    shop.start_celeriac("worker", "web")
    assert shop.celeriac("send", "shop.sleep", "600").returncode == 0

    def in_hand():
        listed = json.loads(shop.celeriac("queues", "--json").stdout)["queues"]
        return {each["name"]: each["unacked"] for each in listed}

    eventually(lambda: in_hand()["default"] == 1, within=60)
    eventually(lambda: in_hand()["slow"] == 0)
