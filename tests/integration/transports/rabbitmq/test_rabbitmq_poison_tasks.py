"""On RabbitMQ, a task that kills its worker runs three times and then becomes a dead letter."""

from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any
from unittest.mock import patch

import pytest
from amqp.exceptions import NotFound
from kombu import Connection, Queue

import celeriac
from celeriac.publish.shared import SharedPublisher
from celeriac.transports.rabbitmq.receiver import RabbitMQReceiver
from celeriac.transports.settings import management_url_of
from servers.rabbitmq_server import RabbitMQServer
from support.project import Project

PLAN = """\
[celeriac]
name = "deaths"
imports = ["shop_tasks"]
broker = "${BROKER}"
results = "sqlite:///.celeriac/results.db"
[celery]
task_default_queue_type = "%s"
[queues.default]
[pools.web]
queues = ["default"]
executor = "threads"
concurrency = 1
prefetch = 10
"""
TASKS = """\
import os
from celery import shared_task

def note(name):
    with open(name, "a") as file:
        file.write("x")

@shared_task(name="shop.die")
def die():
    note("died")
    os._exit(1)

@shared_task(name="shop.live")
def live():
    note("lived")
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
@pytest.mark.full(except_for=["quorum"])
def test_task_that_kills_its_worker_is_dead_lettered(
    rabbitmq_server: RabbitMQServer,
    project: Callable[..., Project],
    eventually: Callable[..., Any],
    queue_type: str,
) -> None:
    url = rabbitmq_server.new_vhost()
    shop = project(plan=PLAN % queue_type, tasks=TASKS, environ={"BROKER": url})

    def count(name: str) -> int:
        path = shop.folder / name
        return len(path.read_text()) if path.exists() else 0

    send = "from celeriac import create_app; create_app(); import shop_tasks as t; t.die.delay()"
    shop.run("python", "-c", send + "; [t.live.delay() for _ in range(5)]").check_returncode()
    for run in range(1, 6):
        shop.start_celeriac("worker", "web").wait(within=90)
        assert count("died") == run
    last = shop.start_celeriac("worker", "web")
    # The tasks that were only prefetched by the dead workers run once.
    eventually(lambda: count("lived") == 5, within=90)

    def letters() -> int:
        # The first letter creates the queue.
        with Connection(url) as connection, suppress(NotFound):
            return int(connection.default_channel.queue_declare("celeriac.dead", passive=True).message_count)
        return 0

    assert eventually(letters) == 1
    assert (count("died"), last.is_running()) == (5, True)


def test_often_requeued_task_is_republished_before_the_delivery_limit(
    rabbitmq_server: RabbitMQServer, eventually: Callable[..., Any]
) -> None:
    app = celeriac.create_app(celeriac.Plan(broker=rabbitmq_server.new_vhost()))
    queue = Queue("jobs", queue_arguments={"x-queue-type": "quorum", "x-delivery-limit": 12})
    delays = RabbitMQReceiver(
        app, SharedPublisher(app).publish_all, management_url_of(app.celeriac.plan)
    ).delays
    with app.connection_for_write() as connection:
        jobs = queue(connection.default_channel)
        jobs.declare()
        connection.Producer().publish({"n": 1}, routing_key="jobs")
        returns = 0
        while not delays.republish_if_not_due(message := eventually(jobs.get), queue):
            message.reject(requeue=True)
            returns += 1
        assert returns == 10
        again = eventually(jobs.get)
        assert (again.payload, again.headers.get("x-delivery-count", 0)) == ({"n": 1}, 0)


@pytest.mark.parametrize("fault", ["lost acknowledgements", "lost confirmations"])
def test_only_one_copy_of_a_task_survives_its_renewal(
    rabbitmq_server: RabbitMQServer, eventually: Callable[..., Any], fault: str
) -> None:
    app = celeriac.create_app(celeriac.Plan(broker=rabbitmq_server.new_vhost()))
    queue, publisher = Queue("jobs", queue_arguments={"x-queue-type": "quorum"}), SharedPublisher(app)
    published = []

    def publish(messages: list[Any], **options: Any) -> None:
        publisher.publish_all(messages, **options)
        published.extend(messages)
        if fault == "lost confirmations" and len(published) % 3:
            raise ConnectionResetError

    def is_dropped(message: Any) -> bool:
        # Each message reaches another worker, which shares nothing with the earlier ones.
        return RabbitMQReceiver(app, publish, None).delays.republish_if_not_due(message, queue)

    def renew(message: Any) -> list[Any]:
        """Renew a message three times over, and return the copies that a worker would run."""
        message.headers["x-delivery-count"] = 10
        if fault == "lost acknowledgements":
            with patch.object(type(message), "ack"):
                assert is_dropped(message) and is_dropped(message)
        assert is_dropped(message)
        copies = [eventually(jobs.get) for _ in range(3)]
        return [copy for copy in copies if not is_dropped(copy)]

    with app.connection_for_write() as connection, closing(publisher):
        jobs = queue(connection.default_channel)
        jobs.declare()
        connection.Producer().publish({}, routing_key="jobs", headers={"task": "long", "id": "1"})
        (survivor,) = renew(eventually(jobs.get))
        survivor.reject(requeue=True)
        survivor = eventually(jobs.get)
        assert not is_dropped(survivor)
        (survivor,) = renew(survivor)
        survivor.ack()
        assert (len(published), jobs.get()) == (6, None)
