"""Private names of kombu."""

from __future__ import annotations

from typing import Any

from kombu import messaging
from kombu.connection import Connection
from kombu.pools import ProducerPool
from kombu.resource import Resource

from celeriac.compat import json


def queue_of_delivery(consumer: Any, message: Any) -> Any:
    """Return the queue by which a consumer got a message; None if it no longer reads it.

    RabbitMQ says only which consumer tag a message is for.
    """
    tag = message.delivery_info["consumer_tag"]
    for name, its_tag in tuple(consumer._active_tags.items()):
        if its_tag == tag:
            return consumer._queues.get(name)
    return None


def mark_acked(message: Any) -> None:
    """Have a message that was acked in another process know it; its own `ack` would tell the broker again."""
    message._state = "ACK"


class Producer(messaging.Producer):
    """kombu's producer; a subclass may look at what `encode` gives before it leaves."""

    def encode(
        self,
        body: Any,
        serializer: Any = None,
        content_type: Any = None,
        content_encoding: Any = None,
        compression: Any = None,
        headers: Any = None,
    ) -> tuple[Any, str, str]:
        """Return a body as it leaves, with its content type and encoding. The compression goes into `headers`."""
        if not (content_type or compression) and (serializer or self.serializer) == json.NAME:
            written = json.encoded(body)
            if written is not None:
                return written, json.CONTENT_TYPE, "utf-8"
        return super()._prepare(body, serializer, content_type, content_encoding, compression, headers)

    def _prepare(self, *args: Any, **kwargs: Any) -> Any:
        return self.encode(*args, **kwargs)


class FixedPool(ProducerPool):
    """kombu's pool of producers, with all that it may ever have from the first; they keep their channels."""

    def _add_when_empty(self) -> None:
        # kombu adds one while fewer than `limit` are in use, which those that other threads just connect are not yet.
        raise self.LimitExceeded(self.limit)

    def release(self, resource: Any) -> None:
        # Not as ProducerPool does, which takes the channel off it first.
        Resource.release(self, resource)

    def abandon(self) -> tuple[list[Any], list[Any]]:
        """Close the pool, and return what waits in it and what is in use, neither of them closed."""
        self._closed = True
        return list(self._resource.queue), list(self._dirty)


def list_of(channel: Any, queue: str, priority: int) -> str:
    """Return the key of the list in which kombu's own transport keeps a queue's messages of one priority on Redis."""
    key: str = channel._q_for_pri(queue, priority)
    return key


def parameters_of(connection: Connection) -> dict[str, Any]:
    """Return what another connection like this one is made with."""
    return dict(connection._info(resolve=False))
