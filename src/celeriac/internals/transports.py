"""kombu's virtual transport, with public names for the private members that consuming channels need."""

from collections.abc import Callable
from typing import Any

from kombu.transport import virtual

from celeriac.fast_paths.json import FastJsonDecodeMixin


class Message(FastJsonDecodeMixin, virtual.Message):
    """kombu's message, with faster JSON decoding."""


class Channel(virtual.Channel):
    """kombu's virtual channel."""

    Message = Message

    @property
    def consumed_queue_names(self) -> list[str]:
        """The consumed queues, with one entry per consumer."""
        return self._active_queues

    def queue_of_consumer_tag(self, consumer_tag: str) -> str | None:
        """Return the queue of a consumer tag."""
        return self._tag_to_queue.get(consumer_tag)

    @property
    def consumer_tags(self) -> list[str]:
        """The tags of the active consumers."""
        return list(self._consumers)

    @property
    def existing_qos(self) -> Any:
        """The channel's QoS, or None before anything is consumed. Reading `qos` would create one."""
        return self._qos


class QoS(virtual.QoS):
    """kombu's QoS without its exit handler, for brokers that requeue an exited process's messages themselves."""

    def __init__(self, channel: Any, prefetch_count: int = 0) -> None:
        super().__init__(channel, prefetch_count)
        self._on_collect.cancel()


def consumer_callback_for_queue(connection: Any, queue: str | None) -> Callable[[Any], None] | None:
    """Return a connection's callback for a queue's messages, or None if the queue is no longer consumed."""
    consumer: Callable[[Any], None] | None = connection._callbacks.get(queue)
    return consumer
