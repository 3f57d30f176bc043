"""One connection per Redis database for all short commands of a process.

The broker, the results and the coordination store each have several clients. A process that runs one task at a time
rarely uses two of them at once, so with `share_connections` they take turns on one connection. A caller that keeps it
for long, for example for a blocking command or a subscription, may keep it, and the others continue on a new one.
"""

import threading
from collections.abc import Hashable
from functools import cache
from typing import Any

from redis import SSLConnection
from redis.connection import ConnectionPool
from redis.exceptions import RedisError

from celeriac.connections.idle import IdleTimer
from celeriac.internals.redis_connection import create_unpooled_connection, socket_of_connection
from celeriac.system.forks import ProcessLocal
from celeriac.system.polling import wait_until_readable

#: How long a caller waits for its turn before it opens another connection.
_TURN_TIMEOUT_S = 0.25
#: The connection arguments that must be equal, besides the server and the TLS settings.
_SESSION_ARGUMENTS = ("username", "password", "client_name", "decode_responses")
#: The attributes of a connection that each borrower has its own values for.
_BORROWER_ATTRIBUTES = (
    "socket_timeout",
    "socket_connect_timeout",
    "retry",
    "retry_on_error",
    "health_check_interval",
)
_KNOWN_MODULES = ("builtins", "abc", "redis.", "kombu.transport.redis", "celeriac.")


class _SharedConnection:
    def __init__(self, key: Hashable, pool: ConnectionPool) -> None:
        self.key = key
        # A Sentinel connection refers to its pool only weakly.
        self.pool = pool
        self.connection = create_unpooled_connection(pool)
        self.connection.celeriac_shared = self
        self.turn = threading.Lock()
        self.borrower_thread: int | None = None
        self.settings: Any = None
        self.idle_timer = IdleTimer(self.close_if_free)

    def close_if_free(self) -> None:
        if self.turn.acquire(blocking=False):
            try:
                self.connection.disconnect()
            finally:
                self.turn.release()


class _Sharing:
    def __init__(self) -> None:
        self.is_enabled = False
        self.lock = threading.Lock()
        self.connections: dict[Hashable, _SharedConnection] = {}


_sharing = ProcessLocal(_Sharing)


def share_connections() -> None:
    """Make the Redis clients of this process share their connections. A forked child starts without sharing."""
    _sharing.get().is_enabled = True


def is_shared(pool: Any) -> bool:
    """Return whether the users of a pool must `borrow` their connections."""
    return _sharing.get().is_enabled and _key_and_settings(pool)[0] is not None


def borrow(pool: Any) -> Any:
    """Return the open, shared connection to a pool's server, with the pool's timeouts. Call `give_back` afterwards.

    Raises:
        RedisError: If it cannot be opened.
    """
    key, settings = _key_and_settings(pool)
    shared = _wait_for_turn(key, pool)
    connection = shared.connection
    try:
        if socket_of_connection(connection) is not None and not is_idle_connection_usable(connection):
            connection.disconnect()
        if shared.settings is not settings:
            shared.settings = settings
            for name in _BORROWER_ATTRIBUTES:
                setattr(connection, name, getattr(settings, name))
            if (
                sock := socket_of_connection(connection)
            ) is not None and sock.gettimeout() != settings.socket_timeout:
                sock.settimeout(settings.socket_timeout)
        connection.connect()
    except BaseException:
        connection.disconnect()
        give_back(connection)
        raise
    return connection


def give_back(connection: Any) -> bool:
    """End the caller's turn, and return whether the connection was borrowed."""
    shared: _SharedConnection | None = getattr(connection, "celeriac_shared", None)
    if shared is None:
        return False
    # A signal, such as a soft time limit, can interrupt a call between its command and its reply.
    if connection.is_awaiting_reply or _sharing.get().connections.get(shared.key) is not shared:
        connection.disconnect()
    if shared.borrower_thread is not None:
        shared.borrower_thread = None
        shared.turn.release()
    shared.idle_timer.restart()
    return True


def is_idle_connection_usable(connection: Any) -> bool:
    """Return whether an idle connection has no pending input, which usually means that the server closed it."""
    if not wait_until_readable([socket_of_connection(connection)], 0):
        return True
    try:
        # With TLS, the input may be a protocol record without data.
        return not connection.can_read()
    except RedisError, OSError:
        return False


def _wait_for_turn(key: Hashable, pool: ConnectionPool) -> _SharedConnection:
    sharing, thread = _sharing.get(), threading.get_ident()
    while True:
        shared = sharing.connections.get(key)
        if (
            shared is not None
            and shared.borrower_thread != thread
            and shared.turn.acquire(timeout=_TURN_TIMEOUT_S)
        ):
            if sharing.connections.get(key) is shared:
                shared.borrower_thread = thread
                return shared
            shared.connection.disconnect()
            shared.turn.release()
            continue
        replacement = _SharedConnection(key, pool)
        with sharing.lock:
            if sharing.connections.get(key) is shared:
                sharing.connections[key] = replacement


def _key_and_settings(pool: Any) -> tuple[Hashable, Any]:
    """Return what identifies a pool's session (None if it cannot be shared), and an unopened connection of the pool."""
    known: tuple[Hashable, Any] | None = vars(pool).get("celeriac_sharing")
    if known is None:
        key = _session_key(pool)
        known = pool.celeriac_sharing = key, (None if key is None else create_unpooled_connection(pool))
    return known


def _session_key(pool: ConnectionPool) -> Hashable:
    kind, arguments = pool.connection_class, pool.connection_kwargs
    if not isinstance(kind, type) or not all(
        base.__module__.startswith(_KNOWN_MODULES) for base in kind.__mro__
    ):
        return None
    server = _server_of(pool)
    if server is None or not isinstance(pool, _SharingPoolMixin) or arguments.get("redis_connect_func"):
        return None
    provider = arguments.get("credential_provider")
    return (
        server,
        int(arguments.get("db") or 0),
        str(arguments.get("protocol")),
        issubclass(kind, SSLConnection),
        frozenset(
            (name, repr(value)) for name, value in arguments.items() if name.startswith("ssl_") and value
        ),
        *(arguments.get(name) or None for name in _SESSION_ARGUMENTS),
        provider and id(provider),
    )


def _server_of(pool: Any) -> Hashable:
    arguments = pool.connection_kwargs
    if manager := getattr(pool, "sentinel_manager", None):
        sentinels = (client.connection_pool.connection_kwargs for client in manager.sentinels)
        return pool.service_name, frozenset((other["host"], int(other["port"])) for other in sentinels)
    if "address" in arguments:
        name: Hashable = getattr(pool, "server_name", None)
        return name
    return arguments.get("path") or (arguments.get("host", "localhost"), int(arguments.get("port") or 6379))


class _SharingPoolMixin:
    """Makes a redis-py pool lend the shared connection instead of its own."""

    def get_connection(self, *args: Any, **kwargs: Any) -> Any:
        base: Any = super()
        return borrow(self) if is_shared(self) else base.get_connection(*args, **kwargs)

    def release(self, connection: Any) -> None:
        base: Any = super()
        if not give_back(connection):
            base.release(connection)

    def disconnect(self, *args: Any, **kwargs: Any) -> None:
        base: Any = super()
        base.disconnect(*args, **kwargs)
        shared = _sharing.get().connections.get(_key_and_settings(self)[0]) if is_shared(self) else None
        if shared is not None:
            shared.close_if_free()


@cache
def sharing_pool_class(base: type) -> type:
    """Return a subclass of a redis-py pool class that takes part in sharing."""
    return base if issubclass(base, _SharingPoolMixin) else type(base.__name__, (_SharingPoolMixin, base), {})
