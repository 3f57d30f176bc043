"""A Redis subscription that notices when its connection has gone silent."""

import socket
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from redis import exceptions
from redis.connection import ConnectionPool

from celeriac.connections.resp import encode_command
from celeriac.connections.scripts import split_into_requests
from celeriac.internals.redis_connection import create_unpooled_connection, socket_of_connection

#: The connection is pinged after this long without input, and is lost if the reply takes as long again.
PING_AFTER_S = 5.0


class Publication(NamedTuple):
    """A published message, or the server's confirmation that a subscription has taken effect."""

    channel: bytes
    #: None for a confirmation.
    data: bytes | None
    #: In the confirmation of a request with `reads_key`, the key's value. It is empty if the key does not exist.
    stored: bytes | None = None


class Subscriber:
    """Subscribes on its own connection, which has a pool's settings. It is not thread-safe.

    A subscribed connection sends nothing, so only a ping reveals that a NAT or a failover has dropped it.

    After any exception, the connection is closed and nothing is subscribed. The owner then subscribes again, and
    rereads whatever it may have missed.
    """

    def __init__(self, pool: ConnectionPool) -> None:
        self._connection = create_unpooled_connection(pool)
        self._names: dict[str, set[bytes]] = {"SUBSCRIBE": set(), "PSUBSCRIBE": set()}
        self._received: list[Publication] = []
        self._stored: bytes | None = None
        #: Whether `receive` stopped at its limit. The rest may be buffered, so the descriptor does not show it.
        self.has_backlog = False
        self._heard_at = 0.0
        self._pinged_at: float | None = None

    @property
    def socket(self) -> socket.socket | None:
        """The socket that becomes readable when a message arrives, or None if there is no connection."""
        sock: socket.socket | None = socket_of_connection(self._connection)
        return sock

    def fileno(self) -> int | None:
        """Return the descriptor of `socket`, or None if there is no connection."""
        return None if (sock := self.socket) is None else sock.fileno()

    def subscribe(self, channels: Collection[bytes] = (), patterns: Collection[bytes] = ()) -> None:
        """Replace the subscriptions with these, and wait until the server has confirmed the new ones."""
        with self._closing_on_error():
            for command, wanted in (("SUBSCRIBE", set(channels)), ("PSUBSCRIBE", set(patterns))):
                current, self._names[command] = self._names[command], wanted
                if removed := current - wanted:
                    self._send(command.replace("SUB", "UNSUB"), *removed)
                if unconfirmed := wanted - current:
                    self._send(command, *unconfirmed)
                while unconfirmed:
                    publication = self._read_reply()
                    if publication is not None and publication.data is None:
                        unconfirmed.discard(publication.channel)

    def request(self, added: Collection[bytes], removed: Collection[bytes], *, reads_key: bool) -> None:
        """Change channels in one write, without waiting. This is for an owner that tracks them instead of `subscribe`.

        `reads_key` also reads the key that is named like the one added channel. Redis permits that only on a connection
        without other subscriptions, and runs commands that arrive together without interruption.
        """
        commands = (("UNSUBSCRIBE", removed), ("GET", added if reads_key else ()), ("SUBSCRIBE", added))
        request = b"".join(
            encode_command([command, *names])
            for command, all_names in commands
            for names in split_into_requests(all_names)
        )
        with self._closing_on_error():
            self._connection.send_packed_command([request], check_health=False)

    def receive(self, limit: int = 100) -> list[Publication]:
        """Return what has arrived, without waiting. Call this every second or so.

        The limit keeps a steady stream of messages from blocking the caller.

        Raises:
            RedisError: If the connection is lost, or has not responded to a ping.
        """
        with self._closing_on_error():
            if self.fileno() is None:
                raise exceptions.ConnectionError("the subscription is not connected")
            while len(self._received) < limit and self._connection.can_read(0):
                self._read_reply()
            self._check_connection()
        received, self._received, self.has_backlog = self._received, [], len(self._received) >= limit
        return received

    def close(self) -> None:
        """Close the connection, which ends all subscriptions."""
        self._connection.disconnect()
        self._names = {command: set() for command in self._names}
        self._received, self._stored, self._pinged_at, self.has_backlog = [], None, None, False

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.close()
            raise

    def _check_connection(self) -> None:
        now = time.monotonic()
        if self._pinged_at is None:
            if now - self._heard_at > PING_AFTER_S:
                self._send("PING")
                self._pinged_at = now
        elif now - self._pinged_at > PING_AFTER_S and not self._connection.can_read(0):
            raise exceptions.TimeoutError(f"no reply to a ping within {PING_AFTER_S:g}s")

    def _send(self, command: str, *names: bytes) -> None:
        self._connection.send_packed_command([encode_command([command, *names])], check_health=False)

    def _read_reply(self) -> Publication | None:
        try:
            reply = self._connection.read_response(disable_decoding=True, push_request=True)
        except exceptions.ResponseError as error:
            # A user without permission for PING gets an error, which proves as much as a pong.
            if "ping" not in str(error).lower().replace("'", " ").split():
                raise
            reply = b"PONG"
        self._heard_at, self._pinged_at = time.monotonic(), None
        match reply:
            case [b"message" | b"pmessage", *_, channel, data]:
                publication = Publication(channel, data)
            case [b"subscribe" | b"psubscribe", channel, _]:
                publication, self._stored = Publication(channel, None, self._stored), None
            case bytes() | None if reply != b"PONG":
                self._stored = reply or b""
                return None
            case _:
                return None
        self._received.append(publication)
        return publication
