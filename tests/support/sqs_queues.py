"""Senders and consumers for tests of the SQS transport."""

import json
import socket
import time
import uuid
from collections.abc import Callable
from typing import Any

from kombu import Connection, Consumer, Exchange, Queue

from servers.sqs_server import REGION, SqsServer

JOBS = Queue("jobs", Exchange("jobs"), routing_key="jobs")
MAIL = Queue("mail.out", Exchange("mail.out"), routing_key="mail.out")
LETTERS = "celeriac.dead"


class Broker:
    """Queues of a test's own at the server, and connections to it that end with the test."""

    def __init__(self, server: SqsServer) -> None:
        self.server, self.client = server, server.client()
        self.prefix = uuid.uuid4().hex[:8] + "-"
        self._connections: list[Connection] = []

    def connect(self, port: int | None = None, **options: Any) -> Connection:
        connection = Connection(
            self.server.url if port is None else self.server.url_at(port),
            transport="celeriac.transports.sqs.transport:Transport",
            transport_options={
                "region": REGION,
                "queue_name_prefix": self.prefix,
                "wait_time_seconds": 1,
                **options,
            },
        )
        self._connections.append(connection)
        return connection

    def url(self, queue: str = "jobs") -> str:
        return str(
            self.client.get_queue_url(
                QueueName=self.prefix + queue.replace(".", "-").replace("-fifo", ".fifo")
            )["QueueUrl"]
        )

    def counts(self, queue: str = "jobs") -> tuple[int, int, int]:
        """Messages that are ready, delayed, held."""
        names = [f"ApproximateNumberOfMessages{kind}" for kind in ("", "Delayed", "NotVisible")]
        told = self.client.get_queue_attributes(QueueUrl=self.url(queue), AttributeNames=names)["Attributes"]
        ready, delayed, held = (int(told[name]) for name in names)
        return ready, delayed, held

    def create(self, name: str, max_receives: int | None = None) -> Queue:
        """Create a queue. With `max_receives`, its redrive policy moves messages to the queue "parked-NAME"."""
        attributes = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        if max_receives is not None:
            parked = self.url(self.create(f"parked-{name}").name)
            found = self.client.get_queue_attributes(QueueUrl=parked, AttributeNames=["QueueArn"])
            policy = {"deadLetterTargetArn": found["Attributes"]["QueueArn"], "maxReceiveCount": max_receives}
            attributes["RedrivePolicy"] = json.dumps(policy)
        self.client.create_queue(QueueName=self.prefix + name, Attributes=attributes)
        return Queue(name, Exchange(name), routing_key=name)

    def names(self) -> list[str]:
        urls = self.client.list_queues(QueueNamePrefix=self.prefix).get("QueueUrls", [])
        return sorted(url.rpartition("/")[2].removeprefix(self.prefix) for url in urls)

    def close(self) -> None:
        for connection in self._connections:
            connection.release()


def send(connection: Connection, body: Any, queue: Queue = JOBS, **options: Any) -> None:
    connection.Producer().publish(
        body, exchange=queue.exchange, routing_key=queue.routing_key, declare=[queue], **options
    )


class Reader:
    """Consumes queues, keeping what it got; acks by itself unless told not to."""

    def __init__(self, connection: Connection, *queues: Queue, acks: bool = True, prefetch: int = 0) -> None:
        self.connection, self._acks = connection, acks
        self.got: list[Any] = []
        self.messages: list[Any] = []
        self.consumer = Consumer(
            connection, list(queues or (JOBS,)), callbacks=[self._take], accept=["json", "text/plain"]
        )
        self.consumer.qos(prefetch_count=prefetch)
        self.consumer.consume()

    def _take(self, body: Any, message: Any) -> None:
        self.got.append(body)
        self.messages.append(message)
        if self._acks:
            message.ack()

    def turn(self, for_s: float = 0.05) -> None:
        try:
            self.connection.drain_events(timeout=for_s)
        except socket.timeout:  # noqa: UP041
            return

    def drain(self, count: int, within: float = 30.0) -> list[Any]:
        deadline = time.monotonic() + within
        while len(self.got) < count and time.monotonic() < deadline:
            self.turn()
        return self.got

    def until(self, condition: Callable[[], object], within: float = 30.0) -> None:
        deadline = time.monotonic() + within
        while not condition():
            assert time.monotonic() < deadline, "not in time"
            self.turn()
