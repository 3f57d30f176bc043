"""Notifications from Redis when the keys of a queue change.

Each fetch is followed, in the same write, by an EXISTS of the queue keys under CLIENT TRACKING. The server then reports
any later change, and the reply reveals a message that has arrived in between. Alternatives that were rejected:

- BRPOP moves the message into a socket, where a killed worker loses it.
- BLMOVE blocks on one list, so a worker with three queues would need thirty connections.
- Stock producers would not publish a notification with each message.
- Keyspace notifications require server configuration.
- Streams cannot be shared with stock workers, and have no priorities.
- With NOLOOP, the server stops tracking a key after this connection changes it, for example by requeueing.
"""

import math
import socket
import ssl
import threading
import time
from collections.abc import Sequence
from typing import Any

from redis import exceptions
from redis.connection import ConnectionPool

from celeriac.connections.redis_errors import RedisErrorKind, classify_error
from celeriac.events import emit
from celeriac.internals.redis_connection import (
    create_unpooled_connection,
    socket_of_connection,
)
from celeriac.system.backoff import IDLE_POLL_MAX_S
from celeriac.system.forks import reset_after_fork
from celeriac.transports.redis.client import Client, KeyTrackingCommands
lazy from celeriac.connections.redis_connection import DeadlineMixin

#: The channel of tracking notifications in RESP2.
_INVALIDATIONS = "__redis__:invalidate"
#: The delay before tracking is tried again on a server that was full.
_RETRY_WHEN_FULL_S = 5.0


class KeyChangeListener:
    """A second Redis connection that receives client tracking notifications when a consumed queue's keys change.

    Attributes:
        is_tracking_supported: False if the server refuses tracking, in which case the consumer must poll.
        retry_at: The monotonic time at which a temporary refusal is worth another attempt.
    """

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._lock = threading.Lock()
        self._connection: DeadlineMixin | None = None
        self._retired_connections: list[DeadlineMixin] = []
        self.is_tracking_supported = True
        self.retry_at = math.inf
        reset_after_fork(self, KeyChangeListener._close_inherited_connections)

    def _close_inherited_connections(self) -> None:
        # epoll keeps reporting a dead socket that the parent has closed, for as long as any process has a copy.
        self._lock = threading.Lock()
        self.retire_connection()
        self.close_retired_connections()

    def enable_tracking(self, connection: DeadlineMixin) -> None:
        """Enable tracking on a new connection.

        Raises:
            RedisError: If the server is unavailable.
        """
        self.retry_at = math.inf
        listening = create_unpooled_connection(self._pool)
        listening.connect()
        try:
            listening.send_command("CLIENT", "ID")
            number = listening.read_response()
            listening.send_command("SUBSCRIBE", _INVALIDATIONS)
            listening.read_response()
            # Without OPTIN the server would track every key that a script reads, including all leases.
            enable = ("TRACKING", "ON", "REDIRECT", number, "OPTIN")
            # A server may refuse CACHING alone. Turning tracking off keeps this test from applying to the first script.
            for command in (enable, ("CACHING", "YES"), ("TRACKING", "OFF"), enable):
                connection.send_command("CLIENT", *command)
                connection.read_response()
            socket_of_connection(listening).setblocking(False)
        except exceptions.ResponseError as error:
            listening.disconnect()
            kind = classify_error(error)
            if kind is RedisErrorKind.AWAY:
                raise
            if kind is RedisErrorKind.FULL:
                # Redis 8.8 refuses subscriptions while it is full, and only consuming makes room.
                self.retry_at = time.monotonic() + _RETRY_WHEN_FULL_S
            if self.is_tracking_supported:
                emit("broker", "broker.no_bell", every_ms=round(IDLE_POLL_MAX_S * 1000), error=str(error))
            self.is_tracking_supported = False
            return
        except BaseException:
            listening.disconnect()
            raise
        with self._lock:
            if self._connection is not None:
                self._retired_connections.append(self._connection)
            self._connection = listening
        self.is_tracking_supported = True

    @property
    def socket(self) -> socket.socket | None:
        """The socket that becomes readable when a key changes, or None if tracking is off."""
        attached = self._connection
        return None if attached is None else socket_of_connection(attached)

    def discard_notifications(self) -> bool:
        """Discard the pending notifications. Return False if the server has closed the connection."""
        if (sock := self.socket) is None:
            return False
        try:
            # The keys are not needed, because the consumer checks all of its queues.
            while chunk := sock.recv(65536):
                if len(chunk) < 65536:
                    return True
        except BlockingIOError, ssl.SSLWantReadError:
            return True
        except OSError:
            return False
        return False

    def close_retired_connections(self) -> None:
        """Close the notification connections that are no longer in use.

        Only the thread that polls their file descriptors may call this.
        """
        with self._lock:
            detached, self._retired_connections = self._retired_connections, []
        for connection in detached:
            connection.disconnect()

    def retire_connection(self) -> None:
        """Stop using the notification connection. It stays open until `close_retired_connections` is called."""
        with self._lock:
            attached, self._connection = self._connection, None
            if attached is not None:
                self._retired_connections.append(attached)


class KeyTrackingClient(Client):
    """A Redis client with CLIENT TRACKING enabled, so that its `notifier` learns when a queue's keys change."""

    may_share_connection = False

    def __init__(self, pool: ConnectionPool, at: str) -> None:
        super().__init__(pool, at)
        self.notifier = KeyChangeListener(pool)

    @property
    def supports_client_tracking(self) -> bool:
        return self.notifier.is_tracking_supported

    def _initialize_connection(self, connection: DeadlineMixin) -> None:
        self.notifier.enable_tracking(connection)

    def _send_and_read_reply(self, packed: bytes, tracking: KeyTrackingCommands | None = None) -> Any:
        # Polling may end only with a request that tracks the queues' keys.
        if tracking is not None and time.monotonic() >= self.notifier.retry_at:
            self.disconnect()
        return super()._send_and_read_reply(packed, tracking)

    def close(self) -> None:
        """Close both connections. Only the thread that watches their descriptors may call this."""
        self.notifier.retire_connection()
        self.notifier.close_retired_connections()
        self.disconnect()


def build_key_tracking_commands(keys: Sequence[str]) -> KeyTrackingCommands:
    """Return the commands that make the server send one notification when any of these keys changes."""
    return KeyTrackingCommands((("CLIENT", "CACHING", "YES"), ("EXISTS", *keys)))
