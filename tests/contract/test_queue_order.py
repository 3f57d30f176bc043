"""The order in which Celeriac's transports serve several queues, compared with kombu's on Redis."""

import random
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest
from kombu import Connection, Consumer, Exchange, Queue

from celeriac.errors import BrokerError
from celeriac.transports.location import to_kombu_url_and_transport
from celeriac.transports.order import QueueOrder
from support.waiting import eventually

pytestmark = [pytest.mark.full(on=["cluster", "postgres"]), pytest.mark.usefixtures("keep_fetched_messages")]

QUEUES = [Queue(name, Exchange(name), routing_key=name) for name in ("c", "a", "b")]


@pytest.fixture(params=["sqlite", "redis", "cluster", "postgres"])
def location(request, tmp_path) -> tuple[str, str | None]:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/broker.db", None
    if request.param == "postgres":
        return to_kombu_url_and_transport(request.getfixturevalue("postgres_broker_url"))
    if request.param == "cluster":
        return to_kombu_url_and_transport(request.getfixturevalue("redis_cluster").space())
    server = request.getfixturevalue("redis_server")
    server.flush()
    return to_kombu_url_and_transport(server.url)


def consume(
    location, messages: list[tuple[str, int]], prefetch: int, **options: Any
) -> list[tuple[str, int, int]]:
    """Publish (queue, priority) pairs. Return (queue, priority, position) for each, in delivery order."""
    url, transport = location
    received: list[tuple[str, int, int]] = []

    def receive(body, message):
        received.append(tuple(body))
        message.ack()

    def is_complete() -> bool:
        with suppress(TimeoutError):
            while len(received) < len(messages):
                connection.drain_events(timeout=0.05)
        return len(received) == len(messages)

    with Connection(url, transport=transport, transport_options=options) as connection:
        producer = connection.Producer()
        for position, (queue, priority) in enumerate(messages):
            producer.publish(
                [queue, priority, position], routing_key=queue, priority=priority, declare=QUEUES
            )
        with Consumer(connection, QUEUES, callbacks=[receive], prefetch_count=prefetch):
            eventually(is_complete)
    return received


@pytest.mark.parametrize("prefetch", [1, 4, 0])
@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        (None, "ccccccaabbbb"),
        ("priority", "ccccccaabbbb"),
        ("sorted", "aabbbbcccccc"),
        ("round_robin", "cabcabcbcbcc"),
    ],
)
def test_queues_are_served_in_the_configured_order(location, strategy, expected, prefetch):
    messages = [(queue, 0) for queue in "bbbbaacccccc"]
    options = {"queue_order_strategy": strategy} if strategy else {}

    received = consume(location, messages, prefetch, **options)

    assert "".join(queue for queue, _, _ in received) == expected


@pytest.mark.full(except_for=["steps1-sorted-0", "steps0-round_robin-1", "steps1-round_robin-0"])
@pytest.mark.parametrize("prefetch", [1, 7, 0])
@pytest.mark.parametrize("strategy", ["sorted", "round_robin"])
@pytest.mark.parametrize("steps", [[0, 3, 6, 9], list(range(10))])
def test_lowest_first_serves_priorities_like_kombu(redis_server, steps, strategy, prefetch):
    generator = random.Random(prefetch)
    messages = [(generator.choice("aabc"), generator.randrange(10)) for _ in range(80)]
    options = {"priority_steps": steps, "queue_order_strategy": strategy}
    redis_server.flush()

    stock = consume((redis_server.url, "redis"), messages, prefetch, **options)
    ours = consume(
        to_kombu_url_and_transport(redis_server.url),
        messages,
        prefetch,
        priority_order="lowest_first",
        **options,
    )

    def levels(received):
        return [max(step for step in steps if step <= priority) for _, priority, _ in received]

    assert levels(ours) == levels(stock)
    for queue in "abc":
        assert [each for each in ours if each[0] == queue] == [each for each in stock if each[0] == queue]
    # With round robin, the queue that starts is arbitrary in older versions of kombu.
    assert strategy == "round_robin" or ours == stock


def test_misspelled_option_is_refused():
    with pytest.raises(BrokerError, match="round_robin"):
        QueueOrder({"queue_order_strategy": "round-robin"})


def test_custom_strategy_is_reported_and_ignored(caplog):
    assert QueueOrder({"queue_order_strategy": "shop.cycles:Weighted"}).queues_in_fetch_order(["b", "a"]) == [
        "b",
        "a",
    ]
    assert "is ignored" in caplog.text


@pytest.mark.parametrize("urgent", [("a", 9), ("c", 0)], ids=["higher-priority", "earlier-queue"])
def test_due_backlog_does_not_hold_up_an_urgent_delayed_task(location, urgent):
    url, transport = location
    with Connection(url, transport=transport) as connection:
        producer = connection.Producer()
        for queue in QUEUES:
            queue(producer.channel).declare()
        for body, (queue, priority) in [*[("backlog", ("a", 0))] * 1200, ("urgent", urgent)]:
            due = time.time() + 0.2
            headers = {"eta": datetime.fromtimestamp(due, UTC).isoformat()}
            producer.publish(body, routing_key=queue, priority=priority, headers=headers)
        # The broker counts the delay from when it received the message.
        time.sleep(0.3)
        received = []

        def has_received() -> bool:
            with suppress(TimeoutError):
                connection.drain_events(timeout=0.05)
            return bool(received)

        with Consumer(connection, QUEUES, on_message=received.append, prefetch_count=1):
            eventually(has_received)

    assert received[0].payload == "urgent"
