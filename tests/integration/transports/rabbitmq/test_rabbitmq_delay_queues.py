"""The delay queues on a real RabbitMQ, when they expire and when a task queue cannot accept due tasks."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest
from amqp.exceptions import NotFound
from kombu import Queue
from kombu.common import Broadcast

import celeriac
from celeriac.errors import BrokerError
from celeriac.publish.shared import SharedPublisher
from celeriac.transports.rabbitmq import delay_queues
from celeriac.transports.rabbitmq.receiver import RabbitMQReceiver
from celeriac.transports.settings import management_url_of
from servers.rabbitmq_server import RabbitMQServer

Eventually = Callable[..., Any]


class Broker:
    """A virtual host and the delay mechanism of one worker."""

    def __init__(self, app: Any, connection: Any, virtual_host: str) -> None:
        self.delays: Any = RabbitMQReceiver(
            app, SharedPublisher(app).publish_all, management_url_of(app.celeriac.plan)
        ).delays
        self.connection, self.virtual_host = connection, virtual_host

    def receive(self, queue: Queue, eventually: Eventually, delay_s: float) -> Any:
        eta = datetime.now(UTC) + timedelta(seconds=delay_s)
        self.connection.Producer().publish({}, queue.name, headers={"eta": eta.isoformat()}, declare=[queue])
        return eventually(queue(self.connection.default_channel).get)

    def delay(self, queue: Queue, eventually: Eventually, delay_s: int) -> None:
        self.republish(self.receive(queue, eventually, 3600), queue, delay_s)

    def republish(self, message: Any, queue: Queue, delay_s: int) -> None:
        # With a real ETA, a stall could make a short delay due before it is republished.
        with patch.object(self.delays, "_seconds_until_due", return_value=delay_s):
            assert self.delays.republish_if_not_due(message, queue)

    def count(self, queue: str) -> int | None:
        with suppress(NotFound), self.connection.channel() as channel:
            return int(channel.queue_declare(queue, passive=True).message_count)
        return None


@pytest.fixture(scope="module")
def broker(rabbitmq_server: RabbitMQServer) -> Iterator[Broker]:
    url = rabbitmq_server.new_vhost()
    with celeriac.create_app(celeriac.Plan(broker=url)) as app, app.connection_for_write() as connection:
        yield Broker(app, connection, url.rpartition("/")[2])


@pytest.mark.full
def test_deleted_queue_does_not_block_the_delayed_tasks_of_others(
    broker: Broker, eventually: Eventually
) -> None:
    doomed, idle = Queue("thumbs.small"), Queue("idle")
    broker.delay(doomed, eventually, 3600)
    messages = [broker.receive(doomed, eventually, 3600) for _ in range(40)]
    broker.connection.default_channel.queue_delete(doomed.name)
    for message in messages:
        broker.republish(message, doomed, 1)
    broker.delay(idle, eventually, 1)
    due = eventually(idle(broker.connection.default_channel).get)
    assert (due.delivery_info["exchange"], due.delivery_info["routing_key"]) == ("", "idle")


@pytest.mark.parametrize("deleted", ["celery_delayed_1", "celery_delayed_0", "celery_delayed_for_jobs"])
def test_deleted_delay_queue_is_recreated_before_use(
    deleted: str, broker: Broker, eventually: Eventually, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delay_queues, "_RECENT_USE_S", 0)
    jobs = Queue("jobs")
    broker.delay(jobs, eventually, 3600)
    broker.connection.default_channel.queue_delete(deleted)
    broker.delay(jobs, eventually, 3 if deleted.endswith("_1") else 1)
    eventually(jobs(broker.connection.default_channel).get).ack()


def test_level_deleted_just_after_it_was_checked_is_recreated(
    broker: Broker, eventually: Eventually, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delay_queues, "_RECENT_USE_S", 3600)
    jobs = Queue("checked")
    broker.delay(jobs, eventually, 2**20)
    broker.connection.default_channel.queue_delete("celery_delayed_16")
    broker.delay(jobs, eventually, 2**20)
    eventually(lambda: broker.count("celery_delayed_16") == 1)


@pytest.mark.parametrize("source", ["policies", "operator-policies", "option"])
def test_task_returns_to_its_queue_before_the_delay_queues_can_expire(
    source: str,
    broker: Broker,
    rabbitmq_server: RabbitMQServer,
    eventually: Eventually,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("celeriac.transports.rabbitmq.management._TIMEOUT_S", 60.0)
    url = f"{rabbitmq_server.url.removesuffix('/')}{broker.virtual_host}"
    options = {"delay_queue_expiry": 605} if source == "option" else {}
    plan = celeriac.Plan(
        broker=url, broker_api=rabbitmq_server.api, celery={"broker_transport_options": options}
    )
    policy = {"pattern": "^celery_delayed_", "definition": {"expires": 605_000}, "apply-to": "queues"}
    with ExitStack() as stack, celeriac.create_app(plan) as app:
        if source != "option":
            rabbitmq_server.ask("PUT", f"{source}/{broker.virtual_host}/expiry", policy)
            stack.callback(rabbitmq_server.ask, "DELETE", f"{source}/{broker.virtual_host}/expiry")
        before = broker.count("celery_delayed_8") or 0
        Broker(app, broker.connection, broker.virtual_host).delay(Queue("yearly"), eventually, 365 * 86_400)
        eventually(lambda: broker.count("celery_delayed_8") == before + 1)


@pytest.mark.parametrize("value", ["30m", 0, True])
def test_invalid_expiry_option_is_a_coded_error(value: object) -> None:
    plan = celeriac.Plan(broker="amqp://127.0.0.1:1//")
    app = celeriac.create_app(plan, broker_transport_options={"delay_queue_expiry": value})
    with pytest.raises(BrokerError, match="BROKER-659"):
        app.connection_for_write().connect()


def test_delayed_broadcast_stays_in_the_worker(broker: Broker, eventually: Eventually) -> None:
    queue = Broadcast("everyone")
    assert not broker.delays.republish_if_not_due(broker.receive(queue, eventually, 3600), queue)


@pytest.mark.full
def test_upkeep_protects_a_waiting_task_from_an_expiry_policy(
    broker: Broker, rabbitmq_server: RabbitMQServer, eventually: Eventually, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delay_queues, "_RECENT_USE_S", 0)
    monkeypatch.setattr("celeriac.transports.rabbitmq.delays._UPKEEP_S", 1)
    jobs = Queue("patient")
    broker.delay(jobs, eventually, 33)
    sent_at = time.monotonic()
    broker.delays.start_preventing_queue_expiry(lambda: [jobs])
    policy = {"pattern": "^celery_delayed_", "definition": {"expires": 12_000}, "apply-to": "queues"}
    rabbitmq_server.ask("PUT", f"policies/{broker.virtual_host}/expiry", policy)
    try:
        eventually(jobs(broker.connection.default_channel).get, within=90)
    finally:
        broker.delays.stop_preventing_queue_expiry()
    assert time.monotonic() - sent_at > 24
    assert broker.count("celery_delayed_27") is None
