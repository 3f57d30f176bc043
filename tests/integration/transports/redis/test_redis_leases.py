"""Consumer leases on Redis, which use the server's clock, and the cost of reading queue statistics."""

import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar

import pytest
from kombu import Connection, Queue
from redis import Redis

from celeriac import NotSent, Plan, create_app
from celeriac.control.broker import count_consumers_by_queue, is_consumer_alive
from celeriac.plan import Sending
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.redis.admin import RedisAdmin
from celeriac.transports.settings import BrokerSettings
from faults.redis_faults import FaultyRedis
from servers.redis_server import RedisServer, running_redis

JOBS = Queue("jobs", routing_key="jobs")
LEASE_S = 3.0


class Worker:
    """A consumer that can stop renewing its lease, as if its process had been killed."""

    living: ClassVar[set[Worker]] = set()

    def __init__(self, url: str, **more: Any) -> None:
        located = to_kombu_url_and_transport(url)
        assert located is not None
        options = {"lease": LEASE_S, **more}
        self.connection = Connection(located.url, transport=located.transport, transport_options=options)
        self.got: list[Any] = []
        consumer = self.connection.Consumer([JOBS], callbacks=[lambda body, message: self.got.append(body)])
        consumer.consume()
        self.living.add(self)

    def works(self, seconds: float) -> list[Any]:
        until = time.monotonic() + seconds
        while not self.got and (left_s := until - time.monotonic()) > 0:
            try:
                self.connection.drain_events(timeout=left_s)
            except TimeoutError:
                break
        return self.got

    def dies(self) -> None:
        self.living.discard(self)
        lease = self.connection.default_channel.connection.lease
        lease._loop.stop(timeout_s=60)
        self.connection.default_channel.connection.lease = None


@pytest.fixture(autouse=True)
def nobody_left() -> Iterator[None]:
    """Stop the lease renewals of this test's workers."""
    yield
    for each in list(Worker.living):
        each.dies()


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """A private server. On the shared one, consumers from other tests may still be renewing their leases."""
    with running_redis(tmp_path_factory.mktemp("redis")) as private:
        yield private


def send(url: str, body: str, **options: Any) -> None:
    located = to_kombu_url_and_transport(url)
    assert located is not None
    with Connection(located.url, transport=located.transport) as connection:
        connection.Producer().publish(body, routing_key="jobs", declare=[JOBS], **options)


def test_short_lived_consumers_requeue_the_task_of_a_dead_worker(
    server: RedisServer,
    time_budget,
) -> None:
    send(server.url, "task")
    first = Worker(server.url)
    assert first.works(60) == ["task"]
    first.dies()
    died_at = time.monotonic()
    got: list[Any] = []
    while not got and time.monotonic() - died_at < 60:
        heir = Worker(server.url)
        got = heir.works(LEASE_S / 10)  # less than between two renewals
        heir.dies()
    assert got == ["task"]
    time_budget(time.monotonic() - died_at, LEASE_S + 5)


@pytest.mark.parametrize("hours", [10, -10], ids=["others-renewed-since", "the-clock-was-set-back"])
def test_task_of_a_dead_worker_is_requeued_after_a_clock_change(hours: int, server: RedisServer) -> None:
    send(server.url, "task")
    first = Worker(server.url)
    assert first.works(60) == ["task"]
    first.dies()
    with Redis.from_url(server.url) as client:
        now_ms = time.time() * 1000
        client.set("celeriac:{jobs}:renewed", round(now_ms - hours * 3_600_000))
        if hours < 0:
            client.zincrby(
                "celeriac:{jobs}:leases", -hours * 3_600_000, *client.zrange("celeriac:{jobs}:leases", 0, 0)
            )
    assert Worker(server.url).works(60) == ["task"]


@pytest.mark.full
def test_outage_does_not_expire_the_lease_of_a_live_consumer(tmp_path: Path) -> None:
    frozen = FaultyRedis(tmp_path)
    try:
        send(frozen.url, "task")
        holder = Worker(frozen.url)
        assert holder.works(60) == ["task"]
        other = Worker(frozen.url)
        with frozen.frozen():
            time.sleep(LEASE_S * 1.5)
        assert len(holder.works(LEASE_S / 2) + other.works(LEASE_S / 2)) == 1
    finally:
        frozen.kill()


@pytest.fixture
def view(server: RedisServer) -> Iterator[RedisAdmin]:
    located = to_kombu_url_and_transport(server.url)
    assert located is not None
    view = RedisAdmin(BrokerSettings(located.url, queues=("jobs", "celeriac.dead")))
    yield view
    view.close()


def test_queue_statistics_do_not_scan_the_keyspace(server: RedisServer, view: RedisAdmin) -> None:
    worker = Worker(server.url, lease=600)
    send(server.url, "task")
    assert worker.works(60) == ["task"]
    with Redis.from_url(server.url) as client:
        client.eval("for i = 1, 50000 do redis.call('SET', 'celery-task-meta-' .. i, 'x') end", 0)
        view.consumers()
        client.config_resetstat()
        [jobs] = [each for each in view.queues() if each.name == "jobs"]
        [consumer] = view.consumers()
        asked: Any = client.info("commandstats")
        assert not {"cmdstat_scan", "cmdstat_keys"} & set(asked)
        assert sum(each["calls"] for each in asked.values()) < 200
        assert (jobs.unacked, jobs.consumers, consumer.unacked, consumer.queues) == (1, 1, 1, ("jobs",))
        client.delete("celeriac:consumers")  # Workers of earlier releases do not write this key.
        assert [each.id for each in view.consumers()] == [consumer.id]
    worker.connection.release()
    Worker.living.clear()
    assert view.consumers() == []


def test_consumer_is_not_alive_once_its_lease_has_expired(server: RedisServer, view: RedisAdmin) -> None:
    worker = Worker(server.url, lease=600)
    (consumer,) = view.consumers()
    assert is_consumer_alive(consumer)
    worker.dies()
    with Redis.from_url(server.url) as client:
        key = f"celeriac:consumer:{consumer.id}"
        client.pexpire(key, client.pttl(key) - 601_000)
    assert [is_consumer_alive(each) for each in view.consumers()] == [False]
    assert not count_consumers_by_queue(view)


def test_deduplication_key_of_a_deferred_task_expires_within_an_hour(server: RedisServer) -> None:
    send(server.url, "task", headers={"celeriac-once": "held:1:0:0:1"})
    send(server.url, "task", headers={"celeriac-once": "held:1:0:0:1"})
    with Redis.from_url(server.url) as client:
        assert client.llen("jobs") == 1
        assert 0 < client.ttl("celeriac:once:held:1:0:0:1") <= 3600


def test_consumer_reconnects_although_redis_py_health_checks_are_enabled(server: RedisServer) -> None:
    worker = Worker(server.url, retry_on_timeout=True, health_check_interval=1)
    worker.works(0.2)
    time.sleep(1.1)  # Long enough for redis-py to run a health check, which would reconnect silently.
    with Redis.from_url(server.url) as client:
        client.execute_command("CLIENT", "KILL", "TYPE", "normal")
    worker.works(1.5)
    send(server.url, "task")
    assert worker.works(60) == ["task"]


@pytest.mark.full
def test_send_succeeds_if_redis_accepts_writes_again_before_the_deadline(
    server: RedisServer, tmp_path: Path
) -> None:
    def send_within(seconds: float) -> None:
        plan = Plan(broker=server.url, folder=tmp_path, sending=Sending(deadline=timedelta(seconds=seconds)))
        create_app(plan).signature("jobs.do", queue="jobs").delay()

    with Redis.from_url(server.url) as client:
        try:
            client.config_set("min-replicas-to-write", 1)
            with pytest.raises(NotSent, match="NOREPLICAS"):
                send_within(4)
            threading.Timer(1.0, client.config_set, ("min-replicas-to-write", 0)).start()
            send_within(60)
        finally:
            client.config_set("min-replicas-to-write", 0)
        assert client.llen("jobs") == 1
