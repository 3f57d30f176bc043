"""Testing the broker user's own permissions, without creating or changing anything.

Only administrators can read permissions from the management API. Over AMQP, RabbitMQ checks them before it looks at a
request's other arguments, so a request that can have no effect still reveals whether it is allowed.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

from amqp import Channel
from amqp.exceptions import AccessRefused, NotFound, PreconditionFailed
lazy from kombu.connection import Connection

_INVALID_ARGUMENTS = {"x-message-ttl": -1}
_UNUSED_KEY = "celeriac.permission-check"


def find_forbidden_queues_and_exchanges(connection: Connection, names: Iterable[str]) -> list[str]:
    """Return the names for which the user lacks the configure, write or read permission.

    Args:
        connection: A kombu connection.
        names: Names of queues or exchanges. RabbitMQ applies the same patterns to both.
    """
    connection.ensure_connection(max_retries=0)
    # Celeriac's channel would handle the refusals itself.
    with Channel(connection.connection) as channel:
        channel.open()
        return [name for name in names if not _has_all_permissions_on(channel, name)]


def _has_all_permissions_on(channel: Channel, name: str) -> bool:
    requests: list[Callable[[], object]] = [
        lambda: channel.queue_declare(name, durable=True, auto_delete=False, arguments=_INVALID_ARGUMENTS),
        # Unbinding needs the write permission on the queue and the read permission on the exchange.
        lambda: channel.queue_unbind(name, name, _UNUSED_KEY),
    ]
    try:
        for request in requests:
            with suppress(NotFound, PreconditionFailed):
                request()
    except AccessRefused:
        return False
    return True
