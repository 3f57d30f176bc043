"""A minimal Redis client with one connection, timeouts and coded errors."""

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from redis import exceptions

from celeriac.connections.redis_connection import DeadlineMixin, configure_pool
from celeriac.connections.redis_errors import CONNECTION_ERRORS
from celeriac.connections.redis_sharing import borrow, give_back, is_idle_connection_usable, is_shared
from celeriac.connections.resp import Argument, encode_command
from celeriac.connections.scripts import EncodedScriptKeys, LuaScript, encode_script_call
from celeriac.errors import BrokerUnavailable
from celeriac.internals.redis_connection import create_unpooled_connection, socket_of_connection
from celeriac.system.forks import reset_after_fork, reset_if_forked
from celeriac.transports.redis.errors import to_broker_error

#: How long a master waits for its replicas. It is shorter than any client's timeout.
_REPLICA_TIMEOUT_MS = 900
#: A connection that has been unused for this long is checked first. Busy clients save that system call.
_CHECK_AFTER_S = 0.01


class KeyTrackingCommands:
    """Encoded commands that ask Redis to report changes to some keys. They are sent right after a script call.

    They are skipped if client tracking is off. `last_reply` receives the reply to the last one.
    """

    def __init__(self, commands: Sequence[Sequence[Argument]]) -> None:
        self.count = len(commands)
        self.last_reply: int | None = None
        self.wire = b"".join(map(encode_command, commands))


class _Turn:
    """A reentrant lock that calls `on_end` before it is finally released."""

    def __init__(self, lock: threading.RLock, on_end: Callable[[], None]) -> None:
        self._lock, self._on_end = lock, on_end
        self._depth = 0

    def __enter__(self) -> None:
        self._lock.acquire()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        try:
            self._depth -= 1
            if not self._depth:
                self._on_end()
        finally:
            self._lock.release()


class Client:
    """Runs commands and scripts on one lazily opened connection. It is thread-safe and fork-safe.

    After a timeout the connection is closed, so a late reply is never read. Calls are not retried, because they may
    have run. Failures raise `BrokerUnavailable` or `BrokerError`. A connection that the server has closed between two
    calls is replaced before anything is sent.

    In a process that shares its Redis connections, the client borrows one for each call.
    """

    #: False if the client keeps state on its connection.
    may_share_connection = True

    def __init__(self, pool: Any, at: str) -> None:
        self._pool = pool
        self.at = at
        self._connection: DeadlineMixin | None = None
        self._used_at = 0.0
        self._process_lock = threading.RLock()
        self._turn = _Turn(self._process_lock, self._give_back_connection)
        reset_after_fork(self, Client._drop_connection_after_fork)

    @property
    def _lock(self) -> AbstractContextManager[object]:
        """The lock that guards the connection. Every call takes it, so this is where a fork is detected."""
        reset_if_forked()
        return self._turn if self._is_sharing else self._process_lock

    @property
    def pool(self) -> object:
        """The pool whose settings the connection has."""
        return self._pool

    @property
    def _is_sharing(self) -> bool:
        return self.may_share_connection and is_shared(self._pool)

    @property
    def used_server_clients(self) -> Sequence[Client]:
        """The client of each Redis server that has been contacted so far. Outside a cluster, that is this client."""
        return (self,)

    @property
    def all_server_clients(self) -> Sequence[Client]:
        """The client of each Redis master. Outside a cluster, that is this client."""
        return self.used_server_clients

    @property
    def supports_client_tracking(self) -> bool:
        """Whether the server sends notifications of changed keys."""
        return False

    def run_script(
        self,
        script: LuaScript,
        keys: Sequence[str] | EncodedScriptKeys,
        arguments: Sequence[Argument],
        tracking: KeyTrackingCommands | None = None,
    ) -> Any:
        """Run a script and return its reply, sending the source if the server has not cached it."""
        try:
            return self._send_and_read_reply(encode_script_call(script, keys, arguments), tracking)
        except exceptions.NoScriptError:
            pass
        return self._send_and_read_reply(encode_script_call(script, keys, arguments, is_new=True), tracking)

    def run_script_and_wait_for_replicas(
        self,
        script: LuaScript,
        keys: Sequence[str] | EncodedScriptKeys,
        arguments: Sequence[Argument],
        replicas: int,
    ) -> Any:
        """Run a script, and return its reply once `replicas` replicas have received its writes.

        Raises:
            BrokerUnavailable: If they do not confirm in time. The writes may exist nevertheless.
        """
        # WAIT covers only the writes of its own connection.
        with self._lock:
            reply = self.run_script(script, keys, arguments)
            written_on = self._connection
            confirmed = self.run_command("WAIT", replicas, _REPLICA_TIMEOUT_MS)
            if self._connection is not written_on:
                confirmed = 0
        if confirmed < replicas:
            raise BrokerUnavailable(
                "BROKER-037",
                f"{confirmed} of {replicas} replicas have confirmed the message.",
                at=self.at,
                fix="check that the replicas are in sync, or lower `wait_replicas` in broker_transport_options",
            )
        return reply

    def run_command(self, *command: Argument) -> Any:
        """Run a command and return its reply."""
        return self._send_and_read_reply(encode_command(command))

    def run_pipeline(self, commands: Iterable[Sequence[Argument]]) -> list[Any]:
        """Run commands in one round trip and return their replies. An error in any of them is raised."""
        packed = [encode_command(command) for command in commands]
        with self._lock:
            try:
                connection = self._ensure_connection()
                connection.send_packed_command([b"".join(packed)])
                return [connection.read_response() for _ in packed]
            except (exceptions.RedisError, OSError) as error:
                self._close_connection()
                raise to_broker_error(error, self.at) from error
            except BaseException:
                self._close_connection()
                raise

    def disconnect(self) -> None:
        """Close the connection. The next call opens a new one."""
        with self._lock:
            self._close_connection()

    def _send_and_read_reply(self, packed: bytes, tracking: KeyTrackingCommands | None = None) -> Any:
        with self._lock:
            try:
                connection = self._ensure_connection()
                if tracking is None or not self.supports_client_tracking:
                    return connection.request(packed)[0]
                reply, *_, tracking.last_reply = connection.request(
                    packed + tracking.wire, 1 + tracking.count
                )
            except exceptions.NoScriptError:
                raise
            except CONNECTION_ERRORS as error:
                self._close_connection()
                raise to_broker_error(error, self.at) from error
            except exceptions.RedisError as error:
                coded = to_broker_error(error, self.at)
                # The replies to the tracking commands may be unread.
                if isinstance(coded, BrokerUnavailable) or tracking is not None:
                    # After a failover the old master replies READONLY. A new connection finds the current one.
                    self._close_connection()
                raise coded from error
            except BaseException:
                self._close_connection()
                raise
            return reply

    def _ensure_connection(self) -> Any:
        used_at, self._used_at = self._used_at, time.monotonic()
        if self._used_at - used_at > _CHECK_AFTER_S and self._is_closed_by_server():
            self._close_connection()
        if self._connection is None and self._is_sharing:
            self._connection = borrow(self._pool)
        elif self._connection is None:
            connection = create_unpooled_connection(configure_pool(self._pool))
            connection.connect()
            self._initialize_connection(connection)
            self._connection = connection
        return self._connection

    def _is_closed_by_server(self) -> bool:
        connection = self._connection
        # A borrowed connection is checked by `borrow`, and must be kept for the whole turn.
        if connection is None or self._is_sharing or socket_of_connection(connection) is None:
            return False
        return not is_idle_connection_usable(connection)

    def _initialize_connection(self, connection: DeadlineMixin) -> None:
        """Run setup commands on a new connection. Subclasses override this."""

    def _close_connection(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.disconnect()
            give_back(connection)

    def _give_back_connection(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and not give_back(connection):
            # It was opened before the process began to share.
            connection.disconnect()

    def _drop_connection_after_fork(self) -> None:
        # redis-py does not shut down a socket that another process opened.
        self._connection, self._process_lock = None, threading.RLock()
        self._turn = _Turn(self._process_lock, self._give_back_connection)
