"""The guarantees of the SQS transport, tested through kombu."""

import json
import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from kombu import Exchange, Queue
from kombu.exceptions import ChannelError, OperationalError

from celeriac.errors import BrokerError, BrokerUnavailable
from celeriac.message import wire
from celeriac.transports.sqs import envelope
from faults.redis_faults import Proxy
from servers.redis_server import free_port
from servers.sqs_server import SqsServer
from support.sqs_queues import JOBS, LETTERS, MAIL, Broker, Reader, send
from support.waiting import eventually


@pytest.fixture
def broker(sqs_server: SqsServer) -> Iterator[Broker]:
    made = Broker(sqs_server)
    yield made
    made.close()


@pytest.fixture
def line(sqs_server: SqsServer) -> Iterator[Proxy]:
    made = Proxy(sqs_server.port)
    yield made
    made.close()


def test_each_message_is_delivered_once_and_deleted_on_ack(broker: Broker) -> None:
    connection = broker.connect()
    for number in range(30):
        send(connection, number)
    reader = Reader(broker.connect())
    assert sorted(reader.drain(30)) == list(range(30))
    assert broker.counts() == (0, 0, 0)
    assert not reader.messages[0].delivery_info["redelivered"]


def test_connections_keep_their_own_urls_for_queues_of_the_same_name(broker: Broker) -> None:
    def connect_to(name: str) -> Any:
        queues = {"jobs": {"url": broker.url(broker.create(name).name)}}
        connection = broker.connect(queue_name_prefix="", predefined_queues=queues)
        connection.default_channel.queue_declare("jobs")
        return connection

    old, new = connect_to("old"), connect_to("new")
    send(old, 1)
    send(new, 2)
    assert (broker.counts("old"), broker.counts("new")) == ((1, 0, 0), (1, 0, 0))


def test_prefetch_limit_applies_across_queues(broker: Broker) -> None:
    connection = broker.connect()
    for number in range(6):
        send(connection, number, JOBS)
        send(connection, number, MAIL)
    reader = Reader(broker.connect(), JOBS, MAIL, acks=False, prefetch=2)
    reader.drain(2)

    def held() -> int:
        return broker.counts("jobs")[2] + broker.counts("mail.out")[2]

    reader.until(lambda: held() == 2)
    assert len(reader.got) == 2
    for _ in range(5):
        reader.messages[-1].ack()
        seen = len(reader.got)
        reader.until(lambda seen=seen: len(reader.got) == seen + 1)
    reader.until(lambda: held() == 2)


@pytest.mark.full
def test_unacked_message_stays_invisible_beyond_its_lease(broker: Broker) -> None:
    send(broker.connect(), "long")
    holder = Reader(broker.connect(lease=6), acks=False)
    holder.drain(1)
    other = Reader(broker.connect())
    assert other.drain(1, within=8.0) == []
    holder.messages[0].ack()
    assert broker.counts() == (0, 0, 0)


def test_message_of_a_dead_consumer_is_redelivered_after_its_lease(broker: Broker) -> None:
    send(broker.connect(), "kept")
    gone = broker.client.receive_message  # a process that took it, and was killed
    gone(QueueUrl=broker.url(), VisibilityTimeout=2)
    reader = Reader(broker.connect())
    assert reader.drain(1) == ["kept"]
    assert reader.messages[0].delivery_info["redelivered"]


def test_closing_requeues_unacked_messages_immediately(broker: Broker) -> None:
    connection = broker.connect()
    for number in range(4):
        send(connection, number)
    leaving = broker.connect(lease=600)
    Reader(leaving, acks=False, prefetch=3).drain(3)
    leaving.release()
    assert broker.counts() == (4, 0, 0)


def test_reject_requeues_or_deletes_the_message(broker: Broker) -> None:
    send(broker.connect(), "again")
    reader = Reader(broker.connect(lease=600), acks=False)
    reader.drain(1)
    reader.messages[0].reject(requeue=True)
    assert reader.drain(2) == ["again", "again"]
    reader.messages[1].reject()
    assert broker.counts() == (0, 0, 0)


def test_rejected_message_follows_the_redrive_policy(broker: Broker) -> None:
    connection = broker.connect()
    connection.default_channel.queue_declare("dead")
    send(connection, "poison")
    target = broker.client.get_queue_attributes(QueueUrl=broker.url("dead"), AttributeNames=["QueueArn"])
    policy = {"deadLetterTargetArn": target["Attributes"]["QueueArn"], "maxReceiveCount": "1"}
    broker.client.set_queue_attributes(
        QueueUrl=broker.url(), Attributes={"RedrivePolicy": json.dumps(policy)}
    )
    reader = Reader(broker.connect(lease=2), acks=False)
    reader.drain(1)
    reader.messages[0].reject()
    reader.until(lambda: broker.counts("dead")[0] == 1)
    assert reader.got == ["poison"]


def test_consumer_recovers_after_an_outage(broker: Broker, line: Proxy) -> None:
    """kombu's own consumer stops for good at the first broken answer."""
    # A long poll whose connection was cut can still take a message, which then waits for its lease.
    reader = Reader(broker.connect(line.port, lease=8))
    send(broker.connect(), "before")
    reader.drain(1)
    for _ in range(3):
        line.cut()
        reader.turn(1.0)
    send(broker.connect(), "after")
    assert reader.drain(2) == ["before", "after"]


@pytest.mark.full
def test_failed_ack_is_retried(broker: Broker, line: Proxy) -> None:
    send(broker.connect(), "once")
    config = {"retries": {"total_max_attempts": 1}, "connect_timeout": 1, "read_timeout": 2}
    reader = Reader(broker.connect(line.port, lease=9, **{"client-config": config}), acks=False)
    reader.drain(1)
    with line.stalled():
        reader.messages[0].ack()
        assert broker.counts() == (0, 0, 1)
        line.cut()
    reader.until(lambda: broker.counts() == (0, 0, 0))
    assert reader.got == ["once"]


def test_a_delayed_task_waits_at_sqs_and_comes_when_it_is_due(broker: Broker) -> None:
    connection = broker.connect()
    # First, since making a client and a queue can take a busy machine seconds.
    send(connection, "much later", headers={"eta": (datetime.now(UTC) + timedelta(minutes=10)).isoformat()})
    assert broker.counts() == (0, 1, 0)
    due = datetime.now(UTC) + timedelta(seconds=3)
    send(connection, "later", headers={"eta": due.isoformat()})
    reader = Reader(broker.connect())
    assert reader.drain(1) == ["later"]
    # In whole seconds; the rest waits in the worker.
    assert datetime.now(UTC) > due - timedelta(seconds=1)


@pytest.mark.full
def test_delay_beyond_the_sqs_limit_is_split(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(envelope, "LONGEST_DELAY_S", 1)
    monkeypatch.setattr(envelope, "MAX_VISIBILITY_TIMEOUT_S", 2)
    monkeypatch.setattr(envelope, "DUE_SOON_S", 1.0)
    due = datetime.now(UTC) + timedelta(seconds=7)
    send(broker.connect(), "later", headers={"eta": due.isoformat()})
    reader = Reader(broker.connect())
    assert reader.drain(1) == ["later"]
    assert datetime.now(UTC) > due - timedelta(seconds=2)
    assert broker.counts() == (0, 0, 0)


@pytest.mark.parametrize(
    "body",
    ["nonsense", "[]", "{}", '{"headers": {}, "properties": 5}', "bm9uc2Vuc2U=", '{"properties": {}}',
     '{"headers": {}, "properties": {"delivery_info": 1}}',
     '{"headers": {}, "properties": {"body_encoding": "base64"}, "body": "x"}'],
)  # fmt: skip
@pytest.mark.full(except_for=["nonsense", "{}", "bm9uc2Vuc2U="])
def test_unreadable_message_is_dead_lettered_and_the_next_is_delivered(broker: Broker, body: str) -> None:
    connection = broker.connect()
    JOBS(connection.default_channel).declare()
    broker.client.send_message(QueueUrl=broker.url(), MessageBody=body)
    send(connection, "good")
    reader = Reader(broker.connect())
    assert reader.drain(1) == ["good"]
    reader.until(lambda: broker.counts() == (0, 0, 0))
    got = eventually(lambda: connection.default_channel.basic_get(LETTERS, no_ack=True))
    assert got.headers[wire.DEATH]["reason"] == "malformed"
    assert got.headers[wire.DEATH]["queue"] == "jobs"
    assert got.body in (body.encode(), b"nonsense")


def test_passive_declare_does_not_create_the_queue(broker: Broker) -> None:
    channel = broker.connect().default_channel
    with pytest.raises(ChannelError):
        channel.queue_declare("nobody", passive=True)
    assert channel.message_counts("nobody") == (0, 0, 0)
    assert broker.names() == []


def test_consumer_recreates_a_deleted_queue(broker: Broker) -> None:
    connection = broker.connect()
    reader = Reader(broker.connect())
    send(connection, 1)
    reader.drain(1)
    broker.client.delete_queue(QueueUrl=broker.url())
    reader.until(lambda: broker.names() == ["jobs"])
    connection.Producer().publish(2, exchange="", routing_key="jobs")
    assert reader.drain(2) == [1, 2]


def test_sender_recreates_a_deleted_queue(broker: Broker) -> None:
    connection = broker.connect()
    send(connection, 1)
    broker.client.delete_queue(QueueUrl=broker.url())
    with pytest.raises(BrokerUnavailable, match="no such queue"):
        connection.Producer().publish(2, exchange="", routing_key="jobs")
    connection.Producer().publish(3, exchange="", routing_key="jobs")
    assert broker.counts() == (1, 0, 0)


@pytest.mark.parametrize("queue", ["f00.reply.celery.pidbox", "celeryev.f00"])
def test_queues_of_broadcasts_are_refused(broker: Broker, queue: str) -> None:
    with pytest.raises(BrokerError, match="no broadcasts") as refused:
        broker.connect().default_channel.queue_declare(queue)
    assert refused.value.code == "BROKER-067"
    assert broker.names() == []


def test_task_events_go_to_the_recorders_queue_where_runs_are_recorded(broker: Broker) -> None:
    events = Exchange("celeryev", type="topic")
    for keeps in (False, True):
        producer = broker.connect(keeps_events=keeps).Producer()
        for key in ("task.multi", "worker.heartbeat"):
            # As in a process that records: the queue is there.
            producer.channel.queue_declare("celeriac.events")
            producer.publish({key: keeps}, exchange=events, routing_key=key, declare=[events])
    reader = Reader(broker.connect(), Queue("celeriac.events"))
    assert reader.drain(1) == [{"task.multi": True}]
    assert broker.counts("celeriac.events") == (0, 0, 0)
    kept = broker.client.get_queue_attributes(
        QueueUrl=broker.url("celeriac.events"), AttributeNames=["MessageRetentionPeriod"]
    )
    assert kept["Attributes"]["MessageRetentionPeriod"] == "3600"


def test_calls_with_a_timeout_are_not_retried_and_client_config_wins(broker: Broker) -> None:
    def config(**options: Any) -> Any:
        return broker.connect(**options).default_channel.sqs().meta.config

    bounded = config(connect_timeout=1.5, read_timeout=2.5)
    assert (bounded.connect_timeout, bounded.read_timeout) == (1.5, 2.5)
    assert bounded.retries["total_max_attempts"] == 1
    assert config().retries["total_max_attempts"] == 2
    assert config(read_timeout=2.5, **{"client-config": {"read_timeout": 40}}).read_timeout == 40


def test_oversized_message_is_a_coded_error(broker: Broker) -> None:
    with pytest.raises(BrokerError) as refused:
        send(broker.connect(), "x" * 2_000_000)
    assert refused.value.code == "BROKER-063"


def test_dead_letter_of_the_largest_message_fits(broker: Broker) -> None:
    connection = broker.connect()
    body = os.urandom(580_000)
    send(connection, body)
    death = {"reason": "failed", "queue": "jobs", "traceback": "\N{SNOWMAN}" * 21_000, "message": "x" * 8_000}
    send(connection, body, queue=Queue(LETTERS, Exchange(LETTERS), LETTERS), headers={wire.DEATH: death})
    got = connection.default_channel.basic_get(LETTERS, no_ack=True)
    assert got.body == body
    assert got.headers[wire.DEATH] == death


def test_delay_beyond_the_retention_period_is_refused(broker: Broker) -> None:
    def send_due_in(days: float, queue: Queue = JOBS) -> None:
        due = datetime.now(UTC) + timedelta(days=days)
        send(broker.connect(), "later", queue=queue, headers={"eta": due.isoformat()})

    send_due_in(13.9)
    assert broker.counts() == (0, 1, 0)
    with pytest.raises(BrokerError, match=r"15\.0 days would be lost: .* for 14\.0 days") as refused:
        send_due_in(15)
    assert refused.value.code == "BROKER-068"
    # An existing queue with the default retention of four days.
    broker.client.create_queue(QueueName=f"{broker.prefix}mail-out")
    with pytest.raises(BrokerError, match=r"for 4\.0 days"):
        send_due_in(5, MAIL)
    assert broker.counts("mail.out") == (0, 0, 0)


def test_unreachable_endpoint_is_a_coded_error(broker: Broker) -> None:
    connection = broker.connect(free_port(), **{"client-config": {"retries": {"total_max_attempts": 1}}})
    with pytest.raises(OperationalError, match="BROKER-066"):
        connection.ensure_connection(max_retries=0)
