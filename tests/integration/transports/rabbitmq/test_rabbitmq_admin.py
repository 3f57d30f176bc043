"""Queue statistics and delivery origins on a real RabbitMQ."""

from collections.abc import Callable
from contextlib import closing
from typing import Any

from kombu import Exchange, Queue

from celeriac.transports.rabbitmq.driver import RabbitMQDriver
from celeriac.transports.settings import BrokerSettings
from servers.rabbitmq_server import RabbitMQServer
from servers.redis_server import free_port


def fill(connection: Any, queue: Queue, count: int) -> None:
    for number in range(count):
        connection.Producer().publish({"n": number}, routing_key=queue.name, declare=[queue])


def test_admin_discovers_task_queues_and_counts_unacked_messages(
    rabbitmq_server: RabbitMQServer, eventually: Callable[..., Any]
) -> None:
    url = rabbitmq_server.new_vhost()
    settings = BrokerSettings(url, queues=("jobs", "missing"), management_url=rabbitmq_server.api)
    with (
        settings.create_connection(10) as connection,
        closing(RabbitMQDriver().open_admin(settings)) as admin,
    ):
        for name, count in (("jobs", 3), ("undeclared", 2), ("celeriac.started.one", 1)):
            fill(connection, Queue(name), count)
        fill(connection, Queue("replies", exclusive=True), 1)
        eventually(Queue("jobs")(connection.default_channel).get)
        expected = {"jobs": (2, 1), "missing": (0, 0), "undeclared": (2, 0)}
        eventually(lambda: {state.name: (state.ready, state.unacked) for state in admin.queues()} == expected)
        assert [state.name for state in admin.queues(["jobs"])] == ["jobs"]


def test_admin_counts_ready_messages_when_the_management_api_is_down(
    rabbitmq_server: RabbitMQServer, eventually: Callable[..., Any]
) -> None:
    api = f"http://127.0.0.1:{free_port()}"
    settings = BrokerSettings(rabbitmq_server.new_vhost(), queues=("jobs",), management_url=api)
    with (
        settings.create_connection(10) as connection,
        closing(RabbitMQDriver().open_admin(settings)) as admin,
    ):
        fill(connection, Queue("jobs"), 2)
        eventually(lambda: [(state.ready, state.unacked) for state in admin.queues()] == [(2, None)])


def test_delivery_names_its_queue_when_routed_by_a_topic(
    rabbitmq_server: RabbitMQServer, eventually: Callable[..., Any]
) -> None:
    queue = Queue("orders", Exchange("shop", type="topic"), "order.#")
    with BrokerSettings(rabbitmq_server.new_vhost()).create_connection(10) as connection:
        for _ in range(2):
            connection.Producer().publish({}, exchange="shop", routing_key="order.paid", declare=[queue])
        messages = [eventually(queue(connection.default_channel).get)]
        with connection.Consumer([queue], on_message=messages.append):
            connection.drain_events(timeout=30)
    assert [message.delivery_info["queue"] for message in messages] == ["orders", "orders"]
