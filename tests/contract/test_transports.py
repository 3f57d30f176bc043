"""The transport contract, tested through kombu's API on every broker."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from kombu import Connection, Consumer, Exchange, Producer, Queue
from kombu.pidbox import Mailbox

import celeriac  # noqa: F401 - registers the transports' names
from celeriac.control.broker import open_searchable_admin
from celeriac.errors import QueueFull
from celeriac.message import wire
from celeriac.message.wire import MessageFilter
from celeriac.plan import Plan
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.postgres.renewal import LeaseRenewer
from celeriac.transports.redis.scripts import REAP
from celeriac.transports.registry import driver_of
from servers.sqs_server import REGION
from support.waiting import eventually

pytestmark = [pytest.mark.usefixtures("keep_fetched_messages"), pytest.mark.sampled(one_in=3)]

ACCEPTED = ["json", "text/plain", "application/data"]
JOBS = Queue("jobs", Exchange("jobs"), routing_key="jobs")


class Broker:
    """A broker's URL, and connections to it that end with the test."""

    def __init__(self, url: str, transport: str | None = None, **options: Any) -> None:
        self._options = options
        self.url = url
        self._transport = transport
        self._connections: list[Connection] = []

    def connect(self, **options: Any) -> Connection:
        connection = Connection(
            self.url, transport=self._transport, transport_options=self._options | options
        )
        self._connections.append(connection)
        return connection

    def close(self) -> None:
        for connection in self._connections:
            connection.release()


LEASING = ["sqlite", "redis", "cluster", "postgres"]
#: What RabbitMQ has no means for, or gives by the publisher, the worker or a queue's arguments: delays, bounds and
#: priorities there are in `integration/transports/rabbitmq` and `integration/publish/test_sending_rabbitmq.py`.
leasing_only = pytest.mark.parametrize("broker", LEASING, indirect=True)
RABBITMQ = ["rabbitmq-quorum", pytest.param("rabbitmq-classic", marks=pytest.mark.soak)]
#: SQS has no fanout exchanges, message expiry, auto-delete queues or push delivery, and limits a message to 1 MiB.
not_on_sqs = pytest.mark.parametrize("broker", [*LEASING, *RABBITMQ], indirect=True)
#: The SQS imitation takes seconds for a few hundred messages.
slow_on_sqs = pytest.mark.parametrize(
    "broker", [*LEASING, *RABBITMQ, pytest.param("sqs", marks=pytest.mark.full)], indirect=True
)


@pytest.fixture(params=[*LEASING, *RABBITMQ, "sqs"])
def broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Broker]:
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        broker = Broker(server.url, "celeriac.transports.redis.transport:Transport")
    elif request.param == "cluster":
        broker = Broker(*to_kombu_url_and_transport(request.getfixturevalue("redis_cluster").space()))
    elif request.param == "postgres":
        broker = Broker(*to_kombu_url_and_transport(request.getfixturevalue("postgres_broker_url")))
    elif request.param == "sqs":
        location = to_kombu_url_and_transport(request.getfixturevalue("sqs_server").url)
        broker = Broker(*location, region=REGION, queue_name_prefix=f"{uuid4().hex}-", wait_time_seconds=1)
    elif request.param.startswith("rabbitmq"):
        broker = Broker(
            *to_kombu_url_and_transport(request.getfixturevalue("rabbitmq_server").new_vhost()),
            confirm_publish=True,
            quorum_queues=["jobs"] if request.param == "rabbitmq-quorum" else [],
        )
    else:
        broker = Broker(f"sqlite:///{tmp_path}/broker.db")
    yield broker
    broker.close()


def send(connection: Connection, body: Any, **options: Any) -> None:
    connection.Producer().publish(body, exchange=JOBS.exchange, routing_key="jobs", declare=[JOBS], **options)


class Reader:
    """Consumes `queues`, keeping what it got; acks by itself unless told not to."""

    def __init__(self, connection: Connection, *queues: Queue, acks: bool = True, prefetch: int = 0) -> None:
        self.connection = connection
        self.got: list[Any] = []
        self.messages: list[Any] = []
        self._acks = acks
        self.consumer = Consumer(
            connection, list(queues or (JOBS,)), callbacks=[self._take], accept=list(ACCEPTED)
        )
        self.consumer.qos(prefetch_count=prefetch)
        self.consumer.consume()

    def _take(self, body: Any, message: Any) -> None:
        self.got.append(body)
        self.messages.append(message)
        if self._acks:
            message.ack()

    def drain(self, count: int, within: float = 60.0) -> list[Any]:
        deadline = time.monotonic() + within
        while len(self.got) < count and time.monotonic() < deadline:
            try:
                self.connection.drain_events(timeout=0.05)
            except socket.timeout:  # noqa: UP041
                continue
        return self.got

    def finds_nothing(self, for_s: float = 0.15) -> bool:
        before = len(self.got)
        self.drain(before + 1, within=for_s)
        return len(self.got) == before


def waiting(connection: Connection, queue: str = "jobs") -> int:
    return int(connection.default_channel.queue_declare(queue, passive=True).message_count)


def test_messages_of_one_priority_come_in_the_order_they_were_sent(broker: Broker) -> None:
    connection = broker.connect()
    for number in range(50):
        send(connection, number)
    assert Reader(connection).drain(50) == list(range(50))


@not_on_sqs
def test_large_and_small_messages_arrive_intact_and_in_order(broker: Broker) -> None:
    connection = broker.connect()
    sizes = [0, 10, 20_000, 10, 10, 3_000_000, *[200_000] * 12, 0, *[10] * 30, 20_000, 0]
    bodies = [f"{number}:" + "x" * size for number, size in enumerate(sizes)]
    for body in bodies:
        send(connection, body)
    assert Reader(connection).drain(len(bodies), within=60.0) == bodies
    assert waiting(connection) == 0


@pytest.mark.full(except_for=["redis", "postgres"])
@leasing_only
@pytest.mark.slow
def test_a_batch_of_many_queues_priorities_and_sizes_arrives_whole(broker: Broker) -> None:
    connection = broker.connect()
    queues = [Queue(name, routing_key=name) for name in ("red", "blue")]
    channel = connection.default_channel
    for queue in queues:
        queue(channel).declare()
    batch = channel.create_publish_batch(max_size=10_000)
    for number in range(9_000):
        name, priority = ("red", "blue")[number % 2], number % 3
        message = channel.prepare_message(f"{number}", priority, "text/plain", "utf-8", {}, {})
        batch.publish(message, routing_key=name)
    batch.flush()
    batch.close()
    one = channel.create_publish_batch(max_size=10_000)
    for number in range(9_000, 18_000):
        one.publish(channel.prepare_message(f"{number}", 0, "text/plain", "utf-8", {}, {}), routing_key="red")
    one.flush()
    assert (waiting(connection, "red"), waiting(connection, "blue")) == (13_500, 4_500)
    got = [int(body) for body in Reader(connection, *queues).drain(18_000, within=100.0)]
    assert sorted(got) == list(range(18_000))
    assert [number for number in got if number >= 9_000] == list(range(9_000, 18_000))


@leasing_only
def test_queue_counts_stay_consistent_during_requeues(broker: Broker, tmp_path: Path) -> None:
    connection = broker.connect()
    for number in range(20):
        send(connection, number)
    is_over = threading.Event()

    def take_and_return() -> None:
        reader = Reader(broker.connect(), acks=False)
        while not is_over.is_set():
            reader.drain(1)
            for message in reader.messages:
                message.requeue()
            reader.got.clear()
            reader.messages.clear()

    taking = threading.Thread(target=take_and_return)
    taking.start()
    try:
        with open_searchable_admin(Plan(broker=broker.url, folder=tmp_path)) as view:
            looks = [next(iter(view.queues(["jobs"]))) for _ in range(200)]
    finally:
        is_over.set()
        taking.join()
    assert {it.ready + it.unacked for it in looks} == {20}


@leasing_only
def test_higher_priority_is_delivered_first(broker: Broker) -> None:
    connection = broker.connect()
    for priority in (0, 9, 5, 1, 9):
        send(connection, priority, priority=priority)
    assert Reader(connection).drain(5) == [9, 9, 5, 1, 0]


@leasing_only
def test_queues_are_read_in_the_order_of_preference(broker: Broker) -> None:
    connection = broker.connect()
    low, high = Queue("low", routing_key="low"), Queue("high", routing_key="high")
    for name in ("low", "high", "low", "high"):
        connection.Producer().publish(name, routing_key=name, declare=[low, high])
    assert Reader(connection, high, low).drain(4) == ["high", "high", "low", "low"]


def test_acked_message_is_deleted_and_unacked_message_is_redelivered(broker: Broker) -> None:
    connection = broker.connect()
    for name in ("first", "second"):
        send(connection, name)
    reader = Reader(connection, acks=False)
    reader.drain(2)
    reader.messages[0].ack()
    connection.release()
    again = Reader(broker.connect())
    assert again.drain(1) == ["second"]
    # A bool: `inspect active` shows it as it is.
    told = [each.delivery_info["redelivered"] for each in (reader.messages[1], again.messages[0])]
    assert [(type(each), each) for each in told] == [(bool, False), (bool, True)]
    assert again.finds_nothing()


def test_no_more_than_the_prefetch_count_is_delivered_unacked(broker: Broker) -> None:
    connection = broker.connect()
    for number in range(10):
        send(connection, number)
    reader = Reader(connection, acks=False, prefetch=3)
    reader.drain(3)
    reader.drain(4, within=0.3)
    assert reader.got == [0, 1, 2]
    reader.messages[0].ack()
    assert reader.drain(4) == [0, 1, 2, 3]


@slow_on_sqs
def test_message_is_delivered_to_only_one_consumer(broker: Broker) -> None:
    for number in range(60):
        send(broker.connect() if number == 0 else broker._connections[0], number)
    readers = [Reader(broker.connect(), prefetch=5) for _ in range(3)]
    deadline = time.monotonic() + 60
    while sum(len(reader.got) for reader in readers) < 60 and time.monotonic() < deadline:
        for reader in readers:
            reader.drain(len(reader.got) + 1, within=0.05)
    assert sorted(number for reader in readers for number in reader.got) == list(range(60))


def test_rejected_message_is_redelivered_only_if_requeued(broker: Broker) -> None:
    connection = broker.connect()
    for name in ("dropped", "again"):
        send(connection, name)
    reader = Reader(connection, acks=False)
    reader.drain(2)
    reader.messages[0].reject()
    reader.messages[1].requeue()
    assert reader.drain(3) == ["dropped", "again", "again"]
    reader.messages[2].ack()
    assert waiting(connection) == 0


@leasing_only
def test_a_task_with_an_eta_waits_at_the_broker_until_its_time(broker: Broker, time_budget) -> None:
    connection = broker.connect()
    reader = Reader(connection)
    due = datetime.now(UTC) + timedelta(seconds=0.4)
    for body, eta in (("in an hour", due + timedelta(hours=1)), ("soon", due)):
        send(connection, body, headers={"task": "t", "id": body, "eta": eta.isoformat()})
    send(connection, "now")
    assert sorted(reader.drain(2)) == ["now", "soon"]
    late_s = (datetime.now(UTC) - due).total_seconds()
    assert late_s >= -0.001, "a broker may round to milliseconds"
    time_budget(late_s, 0.5)
    assert reader.finds_nothing()


@not_on_sqs
def test_a_message_past_its_expiration_is_never_delivered(broker: Broker) -> None:
    connection = broker.connect()
    send(connection, "short-lived", expiration=0.05)
    send(connection, "lasting")
    threading.Event().wait(0.1)  # the message's own time, on the broker's clock
    reader = Reader(connection)
    assert reader.drain(1) == ["lasting"]
    assert reader.finds_nothing()


@leasing_only
def test_queue_options_limit_the_age_and_the_number_of_messages(broker: Broker) -> None:
    connection = broker.connect()
    brief, small = Queue("brief", routing_key="brief", message_ttl=0.05), Queue("small", max_length=1)
    connection.Producer().publish("short-lived", routing_key="brief", declare=[brief])
    connection.Producer().publish("lasting", routing_key="small", declare=[small])
    with pytest.raises(QueueFull):
        connection.Producer().publish("too many", routing_key="small")
    threading.Event().wait(0.1)  # the message's own time, on the broker's clock
    reader = Reader(connection, brief, small)
    assert reader.drain(1) == ["lasting"]
    assert reader.finds_nothing()


@not_on_sqs
def test_fanout_reaches_exactly_the_bound_queues(broker: Broker) -> None:
    connection = broker.connect()
    news = Exchange("news", type="fanout")
    connection.Producer().publish("unheard", exchange=news, routing_key="", declare=[news])
    readers = [Reader(broker.connect(), Queue(f"news-{number}", news)) for number in range(2)]
    connection.Producer().publish("heard", exchange=news, routing_key="", declare=[news])
    assert [reader.drain(1) for reader in readers] == [["heard"], ["heard"]]


@leasing_only
def test_broadcast_is_delivered_before_tasks(broker: Broker) -> None:
    connection, control = broker.connect(), Exchange("control", type="fanout")
    reader = Reader(connection)  # a worker consumes its tasks first, its mailbox by a channel of its own
    box = Consumer(connection.channel(), [Queue("box", control)], callbacks=[reader._take], no_ack=True)
    box.consume()
    sender = broker.connect()
    sender.Producer().publish("revoke", exchange=control, routing_key="", declare=[control])
    send(sender, "task")
    assert reader.drain(2) == ["revoke", "task"]


@leasing_only
def test_each_drain_delivers_one_remote_control_reply(broker: Broker) -> None:
    connection, sender, got = broker.connect(), broker.connect(), []
    replies = Queue("me.reply.celery.pidbox", Exchange("replies"), routing_key="me")

    def collect(sent: range, limit: int) -> None:
        for number in sent:
            sender.Producer().publish(number, exchange=replies.exchange, routing_key="me", declare=[replies])
        with Consumer(connection, [replies], callbacks=[lambda body, _: got.append(body)], no_ack=True):
            for _ in range(limit):
                connection.drain_events(timeout=60)
        connection.default_channel.queue_purge(replies.name)

    collect(range(10), limit=4)
    collect(range(10, 12), limit=1)
    assert got == [0, 1, 2, 3, 10]


@not_on_sqs
def test_remote_control_commands_leave_nothing_about_their_reply_queues(broker: Broker) -> None:
    connection, worker = broker.connect(), broker.connect()
    mailbox, commands = Mailbox("celery", type="fanout", reply_queue_ttl=300, reply_queue_expires=10), []
    for _ in range(3):
        # As in Celery, each command has a copy of the mailbox, whose id is part of the reply queue's name.
        commands.append(command := mailbox(connection))
        replies = command.reply_queue(connection.default_channel)
        replies.declare()
        worker.Producer().publish(1, exchange=command.reply_exchange, routing_key=command.oid)
        assert command.multi_call("ping", limit=1, timeout=60) == [1]

    channel = connection.default_channel
    holders = (channel, channel.connection.client.transport, getattr(channel, "state", channel))
    kept = repr([*map(vars, (*holders, getattr(channel, "queue_order", channel)))])
    assert [command.oid for command in commands if command.oid in kept] == []


def test_topics_match_words(broker: Broker) -> None:
    connection = broker.connect()
    topics = Exchange("topics", type="topic")
    reader = Reader(connection, Queue("tasks", topics, routing_key="task.#"))
    for key in ("task.sent", "worker.online", "task.failed.twice"):
        connection.Producer().publish(key, exchange=topics, routing_key=key)
    assert reader.drain(2) == ["task.sent", "task.failed.twice"]
    assert reader.finds_nothing()


@leasing_only
def test_full_queue_rejects_new_messages_and_keeps_existing_ones(broker: Broker) -> None:
    connection = broker.connect(queues={"jobs": {"max_length": 2, "when_full": "reject"}})
    send(connection, 1)
    send(connection, 2)
    with pytest.raises(QueueFull, match=r'BROKER-010 queue "jobs" is full: it holds 2 of 2'):
        send(connection, 3)
    assert Reader(connection).drain(2) == [1, 2]
    send(connection, 3)


@leasing_only
def test_a_full_queue_that_blocks_lets_its_sender_wait_for_room(broker: Broker) -> None:
    connection = broker.connect(queues={"jobs": {"max_length": 1, "when_full": "block"}})
    send(connection, "first")
    sender = threading.Thread(
        target=send, args=(broker.connect(queues={"jobs": {"max_length": 1}}), "second")
    )
    sender.start()
    sender.join(0.2)
    assert sender.is_alive()
    assert Reader(connection).drain(2) == ["first", "second"]
    sender.join(60)
    assert not sender.is_alive()


@leasing_only
def test_full_queue_accepts_a_retry(broker: Broker) -> None:
    connection = broker.connect(queues={"jobs": {"max_length": 1, "when_full": "reject"}})
    send(connection, "first")
    send(connection, "retry", headers={"task": "t", "id": "1", "retries": 1})
    assert waiting(connection) == 2


@leasing_only
def test_size_of_a_queue_omits_tasks_that_are_not_due(broker: Broker) -> None:
    connection = broker.connect()
    channel = connection.default_channel
    for name, delay_s in (("later", 3600), ("soon", 0.2)):
        eta = datetime.now(UTC) + timedelta(seconds=delay_s)
        send(connection, name, headers={"task": "t", "id": name, "eta": eta.isoformat()})
    eventually(lambda: waiting(connection) == 1)
    assert channel.queue_length_for_limit_check("jobs") == 2
    assert Reader(connection).drain(1) == ["soon"]
    channel.queue_delete("jobs", if_empty=True)
    assert (waiting(connection), channel.queue_purge("jobs")) == (0, 1)


def test_purge_empties_a_queue_and_counts(broker: Broker) -> None:
    connection = broker.connect()
    for number in range(5):
        send(connection, number)
    assert connection.default_channel.queue_purge("jobs") == 5
    assert waiting(connection) == 0


@leasing_only
def test_late_forget_does_not_delete_a_newer_message(broker: Broker) -> None:
    connection = broker.connect()
    channel = connection.default_channel
    send(connection, "old", headers={"id": "1", "task": "t"})
    (old,) = [
        each
        for some in channel.hide_and_revoke_matching(["jobs"], MessageFilter(), time.time() - 1)
        for each in some
    ]
    reader = Reader(broker.connect())
    assert reader.drain(1) == ["old"]
    reader.connection.release()
    send(connection, "new", headers={"id": "2", "task": "t"})
    channel.delete_hidden_messages([old])
    assert waiting(connection) == 1


@leasing_only
@pytest.mark.skipif(not hasattr(Producer, "batch"), reason="kombu has batches since 5.7")
def test_batch_is_sent_atomically(broker: Broker) -> None:
    connection = broker.connect()
    producer = connection.Producer()
    with producer.batch():
        for number in range(500):
            producer.publish(number, exchange=JOBS.exchange, routing_key="jobs", declare=[JOBS])
    with pytest.raises(ZeroDivisionError), producer.batch():
        producer.publish("never", exchange=JOBS.exchange, routing_key="jobs")
        raise ZeroDivisionError
    assert Reader(connection).drain(500) == list(range(500))
    assert waiting(connection) == 0


@leasing_only
def test_idempotency_key_deduplicates_publishes(broker: Broker) -> None:
    connection = broker.connect()
    for attempt in range(3):
        send(connection, attempt, headers={"celeriac-once": "replay:1"})
    send(connection, "other", headers={"celeriac-once": "replay:2"})
    reader = Reader(connection)
    assert reader.drain(2) == [0, "other"]
    assert reader.finds_nothing()
    assert all("celeriac-once" not in message.headers for message in reader.messages)


@leasing_only
def test_unroutable_message_raises_an_error(broker: Broker) -> None:
    connection = broker.connect()
    with pytest.raises(Exception, match="BROKER-011 no queue is bound"):
        connection.Producer().publish("lost?", exchange=Exchange("nowhere"), routing_key="x", retry=False)


@leasing_only
def test_reply_to_a_caller_that_has_left_is_dropped(broker: Broker) -> None:
    connection, replies = broker.connect(), Exchange("reply.celery.pidbox")
    connection.Producer().publish(
        "late", exchange=replies, routing_key="gone", declare=[replies], retry=False
    )
    send(connection, "next")
    assert Reader(connection).drain(1) == ["next"]


@not_on_sqs
def test_an_idle_reader_is_woken_within_milliseconds(broker: Broker, time_budget) -> None:
    reader = Reader(broker.connect())
    assert reader.finds_nothing()
    sender = broker.connect()
    send(sender, "warm")
    reader.drain(1)
    delays = []
    for _ in range(20):
        thread = threading.Thread(target=send, args=(sender, time.monotonic()))
        thread.start()
        reader.connection.drain_events(timeout=30)
        delays.append(time.monotonic() - reader.got[-1])
        thread.join()
    # A busy machine can delay any of them. A reader that polls once a second would be late for all.
    assert min(delays) < 0.25
    time_budget(sorted(delays)[10], 0.1)


@pytest.mark.parametrize("body", [b"\x00\xff binary", "text ü", {"a": [1, None, 1.5]}, [], "x" * 500_000])
def test_a_body_arrives_as_it_was_sent(broker: Broker, body: Any) -> None:
    connection = broker.connect()
    send(connection, body)
    message = JOBS(connection.default_channel).get(accept=ACCEPTED)
    assert message is not None
    assert message.decode() == body
    message.ack()


def test_headers_and_properties_arrive_as_they_were_sent(broker: Broker) -> None:
    connection = broker.connect()
    when = datetime(2026, 1, 2, tzinfo=UTC)
    send(
        connection,
        1,
        headers={"when": when, "n": [1, {"x": None}]},
        correlation_id="c",
        reply_to="r",
        priority=3,
    )
    message = JOBS(connection.default_channel).get()
    assert message is not None
    is_amqp = broker.url.startswith("amqp")
    if is_amqp:
        when = when.replace(tzinfo=None)  # AMQP's timestamps are UTC, and have no zone
        message.headers.pop("x-delivery-count", None)  # which RabbitMQ 3.10 adds on a quorum queue
    assert message.headers == {"when": when, "n": [1, {"x": None}]}
    assert (message.properties["correlation_id"], message.properties["reply_to"]) == ("c", "r")
    keeps_property = broker.url.startswith(("amqp", "sqs"))
    assert (message.properties if keeps_property else message.delivery_info)["priority"] == 3
    message.ack()


@slow_on_sqs
def test_threads_may_ack(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("celeriac.transports.rabbitmq.settling._ACK_FLUSH_S", 2.0)
    connection = broker.connect()
    for number in range(100):
        send(connection, number)
    reader = Reader(connection, acks=False)
    reader.drain(100)
    threads = [threading.Thread(target=message.ack) for message in reader.messages]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    connection.release()
    assert waiting(broker.connect()) == 0


@slow_on_sqs
def test_out_of_order_acks_survive_an_immediate_close(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    # RabbitMQ does not confirm acks, so closing gives it a fixed time to store them. A busy machine needs more.
    monkeypatch.setattr("celeriac.transports.rabbitmq.settling._ACK_FLUSH_S", 2.0)
    connection = broker.connect()
    for number in range(200):
        send(connection, number)
    reader = Reader(connection, acks=False)
    reader.drain(200)
    reader.consumer.cancel()
    for message in reversed(reader.messages):
        message.ack()
    connection.release()
    assert Reader(broker.connect()).finds_nothing()


@not_on_sqs
def test_auto_delete_queue_is_deleted_with_its_last_consumer(broker: Broker) -> None:
    own = Queue("mine", Exchange("news", type="fanout"), auto_delete=True)
    connection = broker.connect()
    reader = Reader(connection, own)
    reader.consumer.cancel()
    with pytest.raises(Exception, match="NOT_FOUND"):
        # RabbitMQ may answer the cancel before it has deleted the queue.
        eventually(lambda: waiting(connection, "mine") < 0)


@leasing_only
def test_messages_that_are_given_back_keep_their_place_and_are_not_flagged(broker: Broker) -> None:
    for name in ("running", "first", "second"):
        send(broker.connect(), name)
    reader = Reader(broker.connect(), acks=False)
    reader.drain(3)
    send(broker.connect(), "later")
    reader.consumer.channel.mark_started(reader.messages[1].delivery_tag)
    reader.consumer.channel.give_back(reader.messages[1:])
    again = Reader(broker.connect())
    assert again.drain(3) == ["first", "second", "later"]
    assert not any(it.delivery_info["redelivered"] or it.delivery_info["deliveries"] for it in again.messages)


@contextmanager
def without_renewals(lease):
    lease._loop.stop(timeout_s=60)
    yield
    lease._loop.start()


@leasing_only
@pytest.mark.parametrize("has_finished_elsewhere", [False, pytest.param(True, marks=pytest.mark.full)])
def test_consumer_learns_which_messages_it_has_lost(broker: Broker, has_finished_elsewhere: bool) -> None:
    if broker.url.startswith("sqlite"):
        broker.url += "?lease=500ms"
    stalled = broker.connect(lease=0.5)
    send(stalled, "lost")
    reader = Reader(stalled, acks=False, prefetch=1)
    reader.drain(1)
    channel, tag = reader.consumer.channel, reader.messages[0].delivery_tag
    assert channel.find_requeued([tag]) == {}
    with without_renewals(channel.lease):
        other = Reader(broker.connect(lease=0.5), acks=has_finished_elsewhere)
        assert other.drain(1) == ["lost"]
        other.consumer.channel.qos.write_acks()
        assert channel.lease_status(tag).left_s < 0
    eventually(lambda: channel.lease_status(tag).is_taken)
    other.connection.release()
    send(stalled, "next")
    reader.messages[0].reject(requeue=True)
    reader.drain(2)
    assert not channel.lease_status(reader.messages[1].delivery_tag).is_taken


@pytest.mark.parametrize("broker", ["postgres"], indirect=True)
def test_slow_reply_to_the_first_renewal_does_not_extend_the_lease(broker: Broker, monkeypatch) -> None:
    def renew_slowly(*args: Any) -> bool:
        is_renewed = renew(*args)
        time.sleep(0.2)
        return is_renewed

    renew = LeaseRenewer.renew
    monkeypatch.setattr(LeaseRenewer, "renew", renew_slowly)
    reader = Reader(broker.connect(lease=600), acks=False)
    assert reader.consumer.channel.lease.age_s >= 0.2


@leasing_only
def test_only_a_worker_decides_that_a_message_is_poison(broker: Broker) -> None:
    send(broker.connect(), "crashes")
    reader = Reader(broker.connect(), acks=False, prefetch=1)
    for number in range(6):
        reader.drain(number + 1)
        message = reader.messages[number]
        assert message.delivery_info["deliveries"] == number
        message.channel.mark_started(message.delivery_tag)
        message.reject(requeue=True)


@not_on_sqs
def test_run_ids_form_a_set_for_each_task(broker: Broker) -> None:
    def open_store():
        connection = broker.connect()
        return driver_of(connection).run_id_store(connection)

    first, second, writer, reader = "1" + "a" * 15, "3" + "0" * 15, open_store(), open_store()
    assert reader.read("jobs", "task") == set()
    for run_id in (first, first, second):
        writer.add("jobs", "task", run_id)
    writer.add("jobs", "task:1", first)
    assert reader.read("jobs", "task") == {first, second}
    eventually(lambda: writer.remove("jobs", "task", first))
    assert not writer.remove("jobs", "task", first)
    eventually(lambda: reader.read("jobs", "task") == {second})
    for _ in range(2):
        writer.clear("jobs", "task")
    assert (reader.read("jobs", "task"), reader.read("jobs", "task:1")) == (set(), {first})


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_lease_that_was_renewed_after_it_was_seen_expired_is_not_reaped(broker: Broker) -> None:
    send(broker.connect(), "running")
    reader = Reader(broker.connect(), acks=False)
    reader.drain(1)
    channel = reader.consumer.channel
    keys = channel.keys.script_keys_for_queue("jobs", channel.consumer_id)
    assert channel.dedicated_client.run_script(REAP, keys, (channel.consumer_id, "1", 60)) is None
    assert waiting(broker.connect()) == 0


@pytest.mark.parametrize("broker", ["redis", "postgres"], indirect=True)
def test_message_that_the_server_has_lost_does_not_count_as_taken(
    broker: Broker, request: pytest.FixtureRequest
) -> None:
    connection = broker.connect(lease=0.5)
    send(connection, "only copy")
    reader = Reader(connection, acks=False)
    reader.drain(1)
    channel, tag = reader.consumer.channel, reader.messages[0].delivery_tag
    consumer = channel.consumer_id
    with without_renewals(channel.lease):
        if broker.url.startswith("redis"):
            request.getfixturevalue("redis_server").flush()
        else:
            channel.database.execute_creating_tables("DROP SCHEMA {schema} CASCADE")
    eventually(lambda: channel.consumer_id != consumer)
    assert channel.find_requeued([tag]) == {tag: False}


def test_each_send_of_a_task_gets_a_name_that_its_redelivery_keeps(broker: Broker) -> None:
    def names_of(messages: list[Any]) -> set[str | None]:
        return {wire.call_name(message.headers) for message in messages}

    connection = broker.connect()
    for _ in range(2):
        send(connection, "same", headers={"task": "report", "id": "order"})
    reader = Reader(broker.connect(), acks=False)
    reader.drain(2)
    names = names_of(reader.messages)
    assert len(names - {None}) == 2
    for message in list(reader.messages):
        message.requeue()
    reader.drain(4)
    assert names_of(reader.messages[2:]) == names
