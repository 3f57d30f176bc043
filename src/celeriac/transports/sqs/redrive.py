"""Respecting a queue's redrive policy, with which SQS moves a message away after a number of receives.

SQS counts every receive as an attempt. A worker also receives messages that it does not attempt: those that exceed
its capacity, are not due yet, or arrive while it stops. Those are replaced by a copy, whose count starts again.
"""

import json
import time
from contextlib import suppress
from typing import NamedTuple, NotRequired, TypedDict

from celeriac.message import wire
from celeriac.transports.sqs.clients import ClientCache
from celeriac.transports.sqs.errors import FAILURES

#: How long a queue's attributes are reused. An operator can change them while workers run.
_CACHE_S = 300.0


class QueueAttributes(NamedTuple):
    """A queue's retention period, and the `maxReceiveCount` of its redrive policy if it has one."""

    retention_s: int
    max_receives: int | None


class QueueAttributeCache:
    """Reads the attributes of queues, and keeps them for five minutes. Thread-safe."""

    def __init__(self, clients: ClientCache) -> None:
        self._clients = clients
        self._known: dict[str, QueueAttributes] = {}
        self._read_at: dict[str, float] = {}

    def read(self, url: str) -> QueueAttributes:
        """Return a queue's attributes. botocore's errors propagate."""
        if url not in self._read_at or time.monotonic() - self._read_at[url] > _CACHE_S:
            found = self._clients.quick(url).get_queue_attributes(
                QueueUrl=url, AttributeNames=["MessageRetentionPeriod", "RedrivePolicy"]
            )["Attributes"]
            policy = found.get("RedrivePolicy")
            max_receives = int(json.loads(policy).get("maxReceiveCount", 10)) if policy else None
            self._known[url] = QueueAttributes(int(found["MessageRetentionPeriod"]), max_receives)
            self._read_at[url] = time.monotonic()
        return self._known[url]

    def max_receives(self, url: str) -> int | None:
        """Return a queue's `maxReceiveCount`, or None if it has none or SQS has never told it."""
        with suppress(*FAILURES):
            self.read(url)
        return self._known[url].max_receives if url in self._known else None


class SqsMessage(TypedDict):
    """A message in the reply to ReceiveMessage."""

    MessageId: str
    ReceiptHandle: str
    Body: str
    Attributes: NotRequired[dict[str, str]]
    MessageAttributes: NotRequired[dict[str, object]]


def is_fifo(queue: str) -> bool:
    """Return whether a queue name or URL belongs to a FIFO queue."""
    return queue.endswith(".fifo")


def receive_count(message: SqsMessage) -> int:
    """Return how often an SQS message has been received, including this time."""
    return int(message.get("Attributes", {}).get("ApproximateReceiveCount", 1))


def needs_copy(url: str, message: SqsMessage, max_receives: int | None, *, was_seen: bool) -> bool:
    """Return whether a message must be given back as a copy, instead of being made visible again.

    A copy loses its place in a FIFO group and the evidence of earlier attempts. If either matters, the message is
    only copied when SQS would otherwise move it away. `was_seen` says that the consumer may have started its task.
    """
    if max_receives is None:
        return False
    receives = receive_count(message)
    return receives >= max_receives or (receives == 1 and not was_seen and not is_fifo(url))


def copy_request(url: str, message: SqsMessage, delay_s: int) -> dict[str, object]:
    """Return the arguments of the SendMessage call that copies a received message."""
    request: dict[str, object] = {"QueueUrl": url, "MessageBody": message["Body"]}
    if attributes := message.get("MessageAttributes"):
        request["MessageAttributes"] = attributes
    request |= wire.message_group_option(message.get("Attributes"))
    if is_fifo(url):
        request["MessageDeduplicationId"] = f"copy-{message['MessageId']}"
    else:
        request["DelaySeconds"] = delay_s
    return request
