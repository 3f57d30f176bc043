"""redis-py connections that look up their server each time they connect, because the master can change."""

import socket
from collections.abc import Callable
from typing import Any

from redis import Connection, SSLConnection
from redis.connection import ConnectionPool
from redis.exceptions import (
    AskError,
    ConnectionError,  # noqa: A004
    MovedError,
    ReadOnlyError,
    ResponseError,
    TimeoutError,  # noqa: A004
    TryAgainError,
)

type Address = tuple[str, int]


def cluster_redirection_code(error: BaseException | None) -> str | None:
    """Return "MOVED", "ASK" or "TRYAGAIN" for such a cluster error, and otherwise None."""
    for code, error_class in (("MOVED", MovedError), ("ASK", AskError), ("TRYAGAIN", TryAgainError)):
        if isinstance(error, error_class):
            return code
    return None


class _MasterFollowingMixin:
    host: str
    port: int
    #: Set while the caller's deadline leaves too little time to judge the server.
    is_hurried = False

    def __init__(
        self, *, address: Callable[[], Address], moved: Callable[[Address | None], None], **kwargs: Any
    ) -> None:
        """Create an unopened connection.

        Args:
            address: Returns the server to connect to.
            moved: Called with a server that is unavailable, or with None after a redirection.
            **kwargs: The arguments of redis-py's connection.
        """
        self._address, self._moved = address, moved
        super().__init__(**kwargs)

    def _connect(self) -> socket.socket:
        address, failed = self._address(), set()
        while True:
            self.host, self.port = address
            try:
                return super()._connect()  # type: ignore[misc]
            except OSError as error:
                if self.is_hurried and isinstance(error, socket.timeout):
                    raise
                failed.add(address)
                self._moved(address)
                # The failover may have finished long ago, so try the successor before reporting an error.
                address = self._address()
                if address in failed:
                    raise

    def read_response(self, *args: Any, **kwargs: Any) -> Any:
        """Read a reply, and disconnect from a server that is no longer the master."""
        try:
            return super().read_response(*args, **kwargs)  # type: ignore[misc]
        except (ReadOnlyError, TimeoutError) as error:
            if not (self.is_hurried and isinstance(error, TimeoutError)):
                self._moved((self.host, self.port))
            self.disconnect()  # type: ignore[attr-defined]
            raise
        except ResponseError as error:
            if cluster_redirection_code(error) not in ("MOVED", "ASK"):
                raise
            self._moved(None)
            self.disconnect()  # type: ignore[attr-defined]
            raise ConnectionError(f"the key has moved to another server: {error}") from error


class MasterConnection(_MasterFollowingMixin, Connection):
    """A connection to the current master."""


class MasterTlsConnection(_MasterFollowingMixin, SSLConnection):
    """A TLS connection to the current master."""


def socket_of_connection(connection: Any) -> Any:
    """Return a connection's socket for polling, or None if it is closed."""
    return connection._sock


def create_unpooled_connection(pool: ConnectionPool) -> Any:
    """Create an unopened connection with a pool's settings, outside the pool."""
    return pool.connection_class(**pool.connection_kwargs)
