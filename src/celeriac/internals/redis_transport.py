"""kombu's Redis channels, with public names for the private members that Celeriac uses or overrides."""

from collections.abc import Mapping, Sequence
from typing import override

from kombu.transport import redis as stock
lazy from redis.connection import ConnectionPool


class Channel(stock.Channel):
    """kombu's channel. Subclasses can override `connection_options`, `configure_pool`, `bind` and `unsubscribe`."""

    def connection_options(self) -> dict[str, object]:
        """Return connection arguments that override those from the URL and kombu."""
        return {}

    @override
    def _connparams(self, asynchronous: bool = False) -> dict[str, object]:
        return {**super()._connparams(asynchronous), **self.connection_options()}

    def default_connection_options(self) -> dict[str, object]:
        """Return kombu's connection arguments without the overrides."""
        return dict(super()._connparams())

    def parse_database_number(self, virtual_host: int | str | None) -> int:
        """Return the database number for a URL's path."""
        return int(super()._prepare_virtual_host(virtual_host))

    @override
    def _prepare_virtual_host(self, vhost: int | str | None) -> int:
        return self.parse_database_number(vhost)

    def configure_pool(self, pool: ConnectionPool) -> ConnectionPool:
        """Adjust a new connection pool, and return it."""
        return pool

    @override
    def _get_pool(self, asynchronous: bool = False) -> ConnectionPool:
        return self.configure_pool(super()._get_pool(asynchronous))

    def make_pool(self) -> ConnectionPool:
        """Create another connection pool for the same server."""
        return self._get_pool()

    # Queues.

    @property
    def queue_expiries_ms(self) -> Mapping[str, int]:
        """The expiry of unused queues in milliseconds, by queue name."""
        return self._expires

    def bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        """Store a binding on the server."""
        super()._queue_bind(exchange, routing_key, pattern, queue)

    @override
    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        self.bind(exchange, routing_key, pattern, queue)

    @override
    def after_reply_message_received(self, queue: str) -> None:
        """Delete a command's reply queue, and what kombu would keep about it for the life of the connection."""
        super().after_reply_message_received(queue)
        self._expires.pop(queue, None)
        for exchange in list(self.state.exchanges.values()):
            table = exchange.get("table", [])
            table[:] = [(key, pattern, name) for key, pattern, name in table if name != queue]

    def lookup_routed_queues(self, exchange: str, routing_key: str) -> Sequence[str]:
        """Return the queues that a message is routed to."""
        return self._lookup(exchange, routing_key)

    # Broadcasts.

    def is_fanout(self, queue: str) -> bool:
        """Return whether a queue is bound to a fanout exchange."""
        return queue in self._fanout_queues

    def pubsub_patterns_for(self, queue: str) -> Sequence[str]:
        """Return the pub/sub patterns of a fanout queue."""
        return self._get_subscribe_topics(queue)

    def unsubscribe(self, queue: str) -> None:
        """Stop receiving the broadcasts of a queue."""
        super()._unsubscribe_from(queue)

    @override
    def _unsubscribe_from(self, queue: str) -> None:
        self.unsubscribe(queue)

    def fanout_queue_for(self, topic: str) -> str | None:
        """Return the queue that is bound to a fanout exchange."""
        return self._fanout_to_queue.get(topic)

    def cancel_consumer_now(self, consumer_tag: str) -> None:
        """Cancel a consumer immediately. `basic_cancel` defers this to kombu's poller, which Celeriac does not use."""
        self._basic_cancel(consumer_tag)


class SentinelChannel(stock.SentinelChannel):
    """kombu's Sentinel channel, with a hook for the Sentinels' connection arguments."""

    def sentinel_options(self, options: dict[str, object] | None) -> dict[str, object] | None:
        """Return the connection arguments for the Sentinels, given the app's `sentinel_kwargs`."""
        return options

    @override
    def _sentinel_managed_pool(self, asynchronous: bool = False) -> ConnectionPool:
        self.sentinel_kwargs = self.sentinel_options(getattr(self, "sentinel_kwargs", None))
        return super()._sentinel_managed_pool(asynchronous)
