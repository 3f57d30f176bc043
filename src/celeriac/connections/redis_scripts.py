"""Execution of Lua scripts on dedicated connections, with less overhead than redis-py's client."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from redis import exceptions
from redis.connection import ConnectionPool

from celeriac.connections.redis_sharing import borrow, give_back, is_idle_connection_usable, is_shared
from celeriac.connections.resp import Argument, encode_command
from celeriac.connections.scripts import EncodedScriptKeys, LuaScript, encode_script_call
from celeriac.internals.redis_connection import create_unpooled_connection
from celeriac.system.forks import reset_after_fork, reset_if_forked
lazy from celeriac.connections.redis_connection import DeadlineMixin


class ScriptRunner:
    """Runs scripts on connections that have a pool's settings but are not part of it. It is thread-safe."""

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._idle: list[DeadlineMixin] = []
        reset_after_fork(self, ScriptRunner._drop_connections_after_fork)

    def run(
        self, script: LuaScript, keys: Sequence[str] | EncodedScriptKeys, arguments: Sequence[Argument]
    ) -> Any:
        """Run a script once and return its reply, sending the source if the server has not cached it.

        Raises:
            RedisError: If the call fails. After a lost connection, the script may have run.
        """
        encode = partial(encode_script_call, script, keys, arguments)
        return self._request(encode(), encode)

    def call(self, *command: Argument) -> Any:
        """Run a command that a script cannot, such as a blocking one, and return its unparsed reply."""
        return self._request(encode_command(command))

    def _request(self, packed: bytes, encode_script: Callable[..., bytes] | None = None) -> Any:
        connection = self._acquire_connection()
        try:
            try:
                connection.send_packed_command([packed])
                reply = connection.read_response()
            except exceptions.NoScriptError:
                assert encode_script is not None
                connection.send_packed_command([encode_script(is_new=True)])
                reply = connection.read_response()
        except BaseException:
            # A late reply must not be read as the next call's, and the server may no longer be the master.
            connection.disconnect()
            give_back(connection)
            raise
        if not give_back(connection):
            self._idle.append(connection)
        return reply

    def disconnect(self) -> None:
        """Close the idle connections. The next call opens a new one."""
        reset_if_forked()
        while self._idle:
            self._idle.pop().disconnect()

    def _acquire_connection(self) -> Any:
        reset_if_forked()
        if is_shared(self._pool):
            return borrow(self._pool)
        while self._idle:
            connection = self._idle.pop()
            if is_idle_connection_usable(connection):
                return connection
            connection.disconnect()
        connection = create_unpooled_connection(self._pool)
        connection.connect()
        return connection

    def _drop_connections_after_fork(self) -> None:
        self._idle = []
