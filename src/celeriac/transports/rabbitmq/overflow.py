"""The route on which a message of accepted work waits at RabbitMQ until its full queue has room."""

import hashlib
from collections.abc import Callable

from kombu.connection import Connection

from celeriac.events import emit
from celeriac.transports.driver import Detour
from celeriac.transports.rabbitmq.delay_queues import PREFIX, DelayQueues, exit_queue_arguments
from celeriac.transports.rabbitmq.reconnecting import connection_with_timeouts, temporary_connection


def create_detour(connect: Callable[..., Connection], delay_queue_type: str) -> Detour:
    """Return a route through a quorum queue, which keeps a message until its destination has accepted it."""
    delay_queues = DelayQueues(lambda: connection_with_timeouts(connect), lambda: "quorum")

    def route(exchange: str, routing_key: str) -> tuple[str, str] | None:
        if exchange.startswith(PREFIX):
            return None  # The detour itself has refused the message.
        try:
            # A classic delay queue would drop the message if the queue were still full.
            if not exchange and delay_queue_type == "quorum":
                return delay_queues.prepare_route_for_delay(routing_key, 1)
            return _declare_overflow(connect, exchange), routing_key
        except Exception as error:
            emit("broker", "rabbitmq.not_delayed", queue=routing_key or exchange, error=error)
            return None

    return route


def _declare_overflow(connect: Callable[..., Connection], exchange: str) -> str:
    """Return an exchange whose only queue passes each message on to `exchange`, with its routing key."""
    name = f"{PREFIX}overflow_{hashlib.sha256(exchange.encode()).hexdigest()[:12]}"
    arguments = exit_queue_arguments("") | {"x-dead-letter-exchange": exchange}
    del arguments["x-dead-letter-routing-key"]
    with temporary_connection(connection_with_timeouts(connect)) as connection:
        channel = connection.channel()
        channel.exchange_declare(name, "fanout", durable=True, auto_delete=False)
        channel.queue_declare(name, durable=True, auto_delete=False, arguments=arguments)
        channel.queue_bind(name, name)
    return name
