"""Redis with the restrictions of hosted services, imitated by disabling commands on a local server."""

import re
import shlex
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
from kombu import Queue
from redis import Redis
from redis.connection import AbstractConnection
from redis.exceptions import ResponseError

from celeriac import Operator, Plan, Policy, create_app, send_many
from celeriac.coordination import open_coordination
from celeriac.errors import BrokerUnavailable
from faults.redis_faults import FaultyRedis
from servers.redis_cluster import running_cluster
from support.project import PLAN
from support.waiting import eventually

MANUAL = Path(__file__).parents[4] / "docs/how-to/redis.md"
DOCUMENTED_ACL = shlex.split(re.search(r"^ACL SETUSER .*", MANUAL.read_text(), re.MULTILINE)[0])


@pytest.fixture
def restricted(tmp_path):
    disabled = [
        word
        for name in ("CLIENT", "PSUBSCRIBE", "PUNSUBSCRIBE", "CONFIG")
        for word in ("--rename-command", name, "")
    ]
    server = FaultyRedis(tmp_path, *disabled)
    yield server
    server.kill()


def drain_until(connection, condition):
    def drained():
        with suppress(TimeoutError):
            connection.drain_events(timeout=0.05)
        return condition()

    eventually(drained)


@pytest.mark.full
def test_worker_runs_a_redelivered_task_without_client_and_psubscribe(restricted, project):
    tasks = """
import os, pathlib
from celery import shared_task

@shared_task(name="shop.crash_once")
def crash_once():
    if not os.path.exists("crashed"):
        pathlib.Path("crashed").touch()
        os.kill(os.getpid(), 9)
    return "done"
"""
    options = "\n[celery]\nbroker_transport_options = { lease = 2.0 }\n"
    plan = PLAN.replace("imports", f'broker = "{restricted.url}"\nimports') + options
    shop = project(plan=plan, tasks=tasks)
    app = create_app(shop.folder / "celeriac.toml")
    result = app.send_task("shop.crash_once")
    assert shop.start_celeriac("worker", "web").wait() == -9
    worker = shop.start_celeriac("worker", "web")
    assert result.get(timeout=90) == "done"
    eventually(lambda: app.control.ping(timeout=5, limit=1))
    # The pooled connection that read the reply would keep renewing its lease after the test.
    app.pool.resize(app.pool.limit, reset=True)
    assert worker.is_running()


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_events_are_received_without_psubscribe(restricted, tmp_path, prefix):
    app = create_app(
        Plan(broker=restricted.url, folder=tmp_path), broker_transport_options={"global_keyprefix": prefix}
    )
    received = []
    with app.connection_for_read() as connection, app.events.default_dispatcher() as dispatcher:
        queue = app.events.Receiver(connection, routing_key="worker.#").queue
        for _ in range(2):  # Cancelling a consumer must leave the connection usable.
            received.clear()
            callbacks = [lambda event, _: received.append(event["type"])]
            with connection.Consumer([queue], callbacks=callbacks, no_ack=True):
                dispatcher.send("task-failed")
                dispatcher.send("worker-heartbeat")
                drain_until(connection, lambda: received)
            assert received == ["worker-heartbeat"]


@pytest.mark.full
@pytest.mark.parametrize("coordination", [0, pytest.param(1, marks=pytest.mark.full)])
def test_bulk_requests_stay_within_the_arguments_that_elasticache_allows(
    redis_server, tmp_path, monkeypatch, coordination
):
    redis_server.flush()
    send, counts = AbstractConnection.send_packed_command, []

    def count_arguments(connection, command, check_health=True):
        request = command if isinstance(command, bytes) else b"".join(command)
        counts.extend(map(int, re.findall(rb"(?:^|\r\n)\*(\d+)\r\n", request)))
        send(connection, command, check_health)

    monkeypatch.setattr(AbstractConnection, "send_packed_command", count_arguments)
    plan = Plan(
        broker=redis_server.url,
        coordination=redis_server.database(coordination),
        tasks={"limited": Policy(concurrency=1, key="customer")},
        folder=tmp_path,
    )
    with create_app(plan) as app:

        def run(customer):
            pass

        plain, limited = (app.task(name=name, shared=False)(run) for name in ("plain", "limited"))
        texts = [f"{number}\r\n$2\r\n" for number in range(1000)]
        send_many([plain.s(text).set(countdown=3600) for text in texts])
        send_many([limited.s(number % 800) for number in range(1000)])
        assert app.backend.mget([f"missing-{number}" for number in range(5000)]) == [None] * 5000

        tasks = Operator(app).pending(limit=5000).tasks
    assert Counter(task.state for task in tasks) == {"scheduled": 1000, "ready": 800, "blocked": 200}
    assert 1000 < max(counts) <= 3999


def test_scripts_touch_only_the_keys_that_they_declare(redis_server, tmp_path):
    app = create_app(Plan(broker=redis_server.url, folder=tmp_path))
    store = open_coordination(redis_server.url)
    with Redis.from_url(redis_server.url, encoding_errors="replace") as client, client.monitor() as monitor:
        term = store.acquire("leader", "me", timedelta(minutes=1))
        assert store.renew(term, timedelta(minutes=1))
        store.add_to_counter("count", timedelta(minutes=1))
        app.backend.store_result(app.send_task("shop.add", countdown=0).id, 1, "SUCCESS")
        with app.connection_for_read() as connection:
            app.amqp.default_queue(connection.default_channel).get().ack()
        client.echo("end")
        script_call, checked = "", 0
        while (line := monitor.next_command())["command"] != "ECHO end":
            if line["client_type"] != "lua":
                script_call = line["command"]
            elif len(words := line["command"].split(" ")) > 1:
                assert words[1] in script_call.split(" "), line["command"]
                checked += 1
    store.close()
    assert checked > 10


def add_user(cluster, *extra_rules):
    for node in cluster.nodes:
        with Redis(port=node.port) as client:
            client.execute_command(*DOCUMENTED_ACL, *extra_rules)
    return cluster.space().replace("://", "://shop:secret@")


@pytest.fixture
def three_masters(redis_cluster):
    yield redis_cluster
    for node in redis_cluster.nodes:
        with Redis(port=node.port) as client, suppress(ResponseError):
            client.acl_deluser("shop")


def use_everything(url, folder):
    app = create_app(Plan(broker=url, folder=folder))
    with app.connection_for_read() as connection:
        for name in ("red", "blue", "green"):
            queue = Queue(name, routing_key=name)(connection.default_channel)
            connection.Producer().publish(name, routing_key=name, declare=[queue])
            assert queue.get(no_ack=True).payload == name
    app.backend.store_result("one", 1, "SUCCESS")
    assert app.AsyncResult("one").get(timeout=60) == 1
    store = open_coordination(url)
    assert store.acquire("leader", "me", timedelta(seconds=1))
    store.close()


def test_documented_acl_works_on_a_cluster(three_masters, tmp_path):
    use_everything(add_user(three_masters), tmp_path)


def test_missing_permission_for_the_slot_map_is_named(three_masters, tmp_path):
    with pytest.raises(BrokerUnavailable, match=r"needs the permission \+cluster\|slots"):
        use_everything(add_user(three_masters, "-cluster"), tmp_path)


@pytest.mark.full
def test_cluster_with_one_master_needs_no_slot_map(tmp_path):
    with running_cluster(tmp_path / "cluster", masters=1) as cluster:
        use_everything(add_user(cluster, "-cluster"), tmp_path)
