"""Fetching queued messages in a test, in place of a worker."""

from typing import Any

from celery import Celery

from celeriac import Plan
from celeriac.publish.spool import Spool


def take_all(app: Celery, queue: str = "") -> list[Any]:
    """Fetch and acknowledge all messages of a queue, which defaults to the queue of unrouted tasks."""
    taken: list[Any] = []
    with app.connection() as connection:
        reader = connection.SimpleQueue(app.amqp.queues[queue or app.conf.task_default_queue])
        while True:
            try:
                message = reader.get(block=False)
            except reader.Empty:
                break
            message.ack()
            taken.append(message)
        reader.close()
    return taken


def move_all(app: Celery, queue: str) -> None:
    """Move the messages of the default queue to one that the app does not consume, without telling flow control."""
    messages = take_all(app)
    with app.connection() as connection:
        writer = connection.SimpleQueue(queue)
        for message in messages:
            writer.put(
                message.body,
                headers=message.headers,
                content_type=message.content_type,
                content_encoding=message.content_encoding,
            )
        writer.close()


def empty_spool(plan: Plan) -> None:
    """Delete the spooled tasks, which this process would otherwise report when it exits."""
    spool = Spool.of(plan)
    spool.remove([record.number for record in spool.pending_records(0, 1000)])
