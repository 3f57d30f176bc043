"""Tracking of RabbitMQ's memory and disk alarms, during which it blocks every connection that publishes.

A message on a blocked connection is stored when the alarm ends, even if the connection has been closed by then. Every
retry on a new connection would therefore add a duplicate. Instead, each process keeps its first blocked connection
open, and publishes nothing to that server until RabbitMQ unblocks the connection.
"""

import threading
from contextlib import suppress

from celeriac.events import emit
from celeriac.system.forks import ProcessLocal
lazy from celeriac.transports.rabbitmq.transport import Connection


class BlockedConnections:
    """The blocked connections of one process, by server address."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._connections: dict[str, Connection] = {}

    def take_over_if_blocked(self, connection: Connection) -> bool:
        """Take over a blocked py-amqp connection. Return False if the caller must close it instead."""
        with self._lock:
            if connection.host in self._connections:
                return False
            self._connections[connection.host] = connection
        emit("broker", "rabbitmq.blocked")
        return True

    def is_server_blocking(self, address: str | None = None) -> bool:
        """Return whether the server at "host:port", or any server, is still blocking publishers."""
        with self._lock:
            for host, connection in list(self._connections.items()):
                if not _is_still_blocked(connection):
                    del self._connections[host]
                    with suppress(Exception):
                        connection.collect()
            return bool(self._connections) if address is None else address in self._connections


def _is_still_blocked(connection: Connection) -> bool:
    try:
        connection.process_available_frames()
    except Exception:  # The connection is lost, so it has no further information.
        return False
    return bool(connection.is_blocked)


ALARMS = ProcessLocal(BlockedConnections)
