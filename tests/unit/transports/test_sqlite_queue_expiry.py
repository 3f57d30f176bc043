"""The embedded broker deletes a queue that was declared with `expires` and has no consumer."""

import time
from pathlib import Path

from kombu import Connection, Exchange, Queue

import celeriac  # noqa: F401 - registers the transports' names
from celeriac.transports.sqlite.queues import delete_unused_queues


def test_unused_queue_expires_and_can_be_declared_again(tmp_path: Path) -> None:
    with Connection(f"sqlite:///{tmp_path}/broker.db") as connection:
        channel = connection.default_channel
        brief = Queue("brief", Exchange("news"), routing_key="a", expires=3600, channel=channel)
        brief.declare()
        Queue("lasting", Exchange("news"), routing_key="b", channel=channel).declare()

        with channel.store.write_transaction() as db:
            delete_unused_queues(db, time.time() + 7200)
        assert channel.list_bindings() == [("lasting", "news", "b")]

        brief.declare()
        connection.Producer().publish("again", exchange="news", routing_key="a")
        assert brief.get(no_ack=True).payload == "again"
