"""kombu's SQS channel, with public names for its private hooks."""

from typing import Any, override

from kombu.message import Message
from kombu.transport import SQS as stock  # noqa: N811 - a module
from kombu.transport import virtual

from celeriac.internals.transports import Channel as VirtualChannel


class Channel(VirtualChannel, stock.Channel):
    """kombu's channel. Subclasses can override `queue_attributes` and `requeue_message`."""

    #: The QoS of kombu's SQS channel makes blocking calls.
    QoS: Any = virtual.QoS

    def queue_attributes(self, name: str, attributes: dict[str, str]) -> dict[str, str]:
        """Return the attributes with which to create a queue."""
        return attributes

    @override
    def _create_queue(self, queue_name: str, attributes: dict[str, str]) -> Any:
        return super()._create_queue(queue_name, self.queue_attributes(queue_name, attributes))

    def requeue_message(self, message: Message) -> None:
        """Requeue a message that is still unacknowledged when the channel closes."""
        super()._restore(message)

    @override
    def _restore(self, message: Message, *args: object, **kwargs: object) -> None:
        self.requeue_message(message)

    @property
    def cached_queue_urls(self) -> dict[str, str]:
        """kombu's cache of queue URLs, by SQS queue name. Removing an entry forces a new lookup."""
        return self._queue_cache

    def existing_queue_url(self, queue: str) -> str:
        """Return the URL of a queue that exists."""
        return self._resolve_queue_url(queue)

    def subscribe_to_fanout_exchange(self, queue: str) -> None:
        """Subscribe a queue to the SNS topic of its fanout exchange, if kombu's `supports_fanout` is set."""
        if self.supports_fanout:
            self._subscribe_queue_to_fanout_exchange_if_required(queue)

    def decode_optional_base64_body(self, body: bytes | str) -> bytes:
        """Return a message's body without kombu's optional outer base64 encoding."""
        return self._optional_b64_decode(body.encode() if isinstance(body, str) else body)
