"""A consumer's channel on RabbitMQ: reconnecting, recognizing redeliveries and prefetching."""

import multiprocessing
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from amqp.exceptions import RecoverableConnectionError
from kombu import Exchange, Queue
from kombu.transport import pyamqp

from celeriac.transports.connection import Connection
from celeriac.transports.location import to_kombu_url_and_transport
from faults.redis_faults import Proxy
from servers.rabbitmq_server import RabbitMQServer


@pytest.fixture
def url(rabbitmq_server: RabbitMQServer) -> str:
    return rabbitmq_server.new_vhost()


@pytest.fixture
def proxy(rabbitmq_server: RabbitMQServer) -> Iterator[Proxy]:
    line = Proxy(rabbitmq_server.port)
    yield line
    line.close()


class Reader:
    """A consumer and sender for one queue. It collects messages in `got` without acknowledging them."""

    def __init__(self, url: str, queue: Queue, prefetch: int = 10) -> None:
        located = to_kombu_url_and_transport(url)
        assert located is not None
        self.connection = Connection(url, transport=located.transport)
        self.got: list[Any] = []
        self.channel: Any = self.connection.default_channel
        self.channel.basic_qos(0, prefetch, False)
        self.consumer = self.connection.Consumer([queue], on_message=self.got.append, accept=["json"])
        self.consumer.consume()

    def send(self, number: int, task_id: str) -> None:
        with Connection(self.connection.as_uri(include_password=True)) as other:
            other.Producer().publish({"n": number}, routing_key="jobs", headers={"id": task_id})

    def reads(self, count: int) -> Callable[[], bool]:
        def drained() -> bool:
            with suppress(socket.timeout):
                self.connection.drain_events(timeout=0.1)
            return len(self.got) >= count

        return drained

    def has_in_hand(self, messages: list[Any]) -> bool:
        """Return whether RabbitMQ has delivered these on the present connection, as copies or for the first time."""
        return all(self.channel.current_broker_tag(message.delivery_tag) for message in messages)

    def numbers(self) -> list[int]:
        return [message.payload["n"] for message in self.got]

    def waits(self) -> int:
        with Connection(self.connection.as_uri(include_password=True)) as other:
            return int(other.default_channel.queue_declare("jobs", passive=True).message_count)


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_closed_channel_reopens_and_recognizes_redeliveries(
    kind: str, url: str, eventually: Callable[..., Any]
) -> None:
    reader = Reader(url, Queue("jobs", queue_arguments={"x-queue-type": kind}))
    for number in range(3):
        reader.send(number, f"id-{number}")
    eventually(reader.reads(3))
    reader.got[0].ack()
    life = reader.channel.life
    # Acknowledging an unknown tag makes RabbitMQ close the channel and requeue the other two messages.
    plain = next(base for base in type(reader.channel).__mro__ if base.__module__ == "amqp.channel")
    plain.basic_ack(reader.channel, 999)
    eventually(lambda: reader.reads(0)() and reader.channel.life is not life)
    reader.send(3, "id-3")
    eventually(lambda: reader.reads(4)() and reader.has_in_hand(reader.got[1:]))
    assert reader.numbers() == [0, 1, 2, 3]
    for message in reader.got[1:]:
        message.ack()
    reader.connection.close()
    assert reader.waits() == 0


def test_a_message_that_was_acked_as_the_connection_broke_is_not_delivered_again(
    url: str, proxy: Proxy, eventually: Callable[..., Any]
) -> None:
    host, _, vhost = url.rpartition("/")
    reader = Reader(f"{host.rpartition(':')[0]}:{proxy.port}/{vhost}", Queue("jobs"))
    for number in range(3):
        reader.send(number, f"id-{number}")
    eventually(reader.reads(3))
    with proxy.stalled():
        reader.got[0].ack()
        proxy.cut()
    reader.got[1].reject(requeue=True)
    eventually(lambda: reader.reads(4)() and reader.has_in_hand(reader.got[2:]))
    assert reader.numbers() == [0, 1, 2, 1]
    for message in reader.got[2:]:
        message.ack()
    reader.connection.close()
    assert reader.waits() == 0


@pytest.mark.parametrize(
    ("is_ours", "differs"),
    [
        (True, {}),
        (False, {"task": "b"}),
        (False, {"replaced_task_nesting": 1}),
        (False, {"argsrepr": "(2,)"}),
    ],
)
def test_different_message_with_the_same_task_id_is_not_a_duplicate(
    is_ours: bool, differs: dict[str, Any], url: str, proxy: Proxy, eventually: Callable[..., Any]
) -> None:
    host, _, vhost = url.rpartition("/")
    reader = Reader(f"{host.rpartition(':')[0]}:{proxy.port}/{vhost}", Queue("jobs"))
    headers = {"id": "one", "task": "a"}
    with Connection(
        url, transport=to_kombu_url_and_transport(url).transport if is_ours else pyamqp.Transport
    ) as sender:
        sender.Producer().publish({"n": 0}, routing_key="jobs", headers=headers)
        sender.Producer().publish({"n": 1}, routing_key="jobs", headers=headers | differs)
    eventually(reader.reads(2))
    reader.got[0].ack()
    reader.channel.queue_declare("jobs", passive=True)  # The reply proves that the ack has arrived.
    with proxy.stalled():
        reader.got[1].reject(requeue=True)
        proxy.cut()
    eventually(reader.reads(3), within=60)
    assert reader.numbers() == [0, 1, 1]
    reader.connection.close()


def test_another_thread_gets_replies_while_the_event_loop_reads(url: str) -> None:
    reader, answered = Reader(url, Queue("jobs")), list[int]()

    def declare() -> None:
        for number in range(200):
            reader.channel.exchange_declare("told", "topic", durable=True, auto_delete=False)
            answered.append(number)

    declaring = threading.Thread(target=declare, daemon=True)
    declaring.start()
    until = time.monotonic() + 120
    while declaring.is_alive() and time.monotonic() < until:
        reader.reads(0)()
    assert len(answered) == 200
    reader.connection.close()


def test_callback_can_wait_for_a_thread_that_uses_the_channel(
    url: str, eventually: Callable[..., Any]
) -> None:
    reader, has_ended = Reader(url, Queue("jobs")), list[bool]()

    def declare() -> None:
        with suppress(RecoverableConnectionError):
            reader.channel.exchange_declare("told", "topic", durable=True, auto_delete=False)

    def wait_for_another(_: Any) -> None:
        thread = threading.Thread(target=declare, daemon=True)
        thread.start()
        thread.join(30)
        has_ended.append(not thread.is_alive())

    reader.consumer.on_message = wait_for_another
    reader.send(0, "id-0")
    eventually(lambda: reader.reads(0)() and has_ended)
    assert has_ended == [True]
    reader.connection.close()


def test_raised_prefetch_count_applies_immediately(url: str, eventually: Callable[..., Any]) -> None:
    reader = Reader(url, Queue("jobs"), prefetch=1)
    for number in range(4):
        reader.send(number, f"id-{number}")
    eventually(reader.reads(1))
    assert not reader.reads(2)()
    reader.channel.basic_qos(0, 4, False)
    eventually(reader.reads(4))
    assert reader.numbers() == [0, 1, 2, 3]
    reader.connection.close()


def test_unchanged_prefetch_count_delivers_nothing_more(url: str, eventually: Callable[..., Any]) -> None:
    reader = Reader(url, Queue("jobs"), prefetch=2)
    for number in range(4):
        reader.send(number, f"id-{number}")
    eventually(reader.reads(2))
    reader.channel.basic_qos(0, 2, False)
    assert not reader.reads(3)()
    reader.connection.close()


def test_queue_with_other_arguments_respects_the_prefetch_count(
    url: str, eventually: Callable[..., Any]
) -> None:
    with Connection(url) as connection:
        Queue("jobs", max_priority=3)(connection.default_channel).declare()
        for number in range(9):
            connection.Producer().publish({"n": number}, routing_key="jobs")
    reader = Reader(url, Queue("jobs"), prefetch=2)
    eventually(reader.reads(2))
    assert not reader.reads(3)()
    eventually(lambda: reader.waits() == 7)
    assert list(reader.connection.transport.mismatched_queue_errors) == ["jobs"]
    reader.connection.close()


def test_rejected_message_goes_to_the_dead_letter_exchange(url: str, eventually: Callable[..., Any]) -> None:
    rejected = Queue("rejected", Exchange("rejects", type="fanout"))
    reader = Reader(url, Queue("jobs", queue_arguments={"x-dead-letter-exchange": "rejects"}))
    rejected(reader.channel).declare()
    reader.send(1, "id-1")
    eventually(reader.reads(1))
    reader.got[0].reject()
    found = eventually(rejected(reader.channel).get)
    assert found.payload == {"n": 1}
    found.ack()
    reader.connection.close()


def test_forked_child_that_discards_a_connection_leaves_it_open_for_the_parent(url: str) -> None:
    located = to_kombu_url_and_transport(url)
    assert located is not None
    with Connection(url, transport=located.transport) as connection:
        queue = Queue("jobs")(connection.default_channel)
        queue.declare()
        # kombu does this with every pooled connection when a pool process starts.
        child = multiprocessing.get_context("fork").Process(target=connection.collect)
        child.start()
        child.join()
        assert child.exitcode == 0
        assert queue.get() is None
