"""A Redis Cluster client, which routes each call to the master of its keys and follows slot migrations."""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from redis import exceptions
from redis.connection import ConnectionPool

from celeriac.connections.redis_cluster import ClusterTopology
from celeriac.connections.redis_errors import CONNECTION_ERRORS
from celeriac.connections.resp import Argument
from celeriac.connections.scripts import EncodedScriptKeys, LuaScript
from celeriac.errors import BrokerError, BrokerUnavailable
from celeriac.internals.redis_connection import Address, cluster_redirection_code
from celeriac.transports.redis.client import Client, KeyTrackingCommands
from celeriac.transports.redis.errors import to_broker_error

#: How long a call is retried while its keys are migrating.
_MIGRATION_WAIT_S = 1.0
_PAUSE_S = 0.01
#: How long calls to an unresponsive master fail immediately.
_FAIL_FAST_S = 1.0

Command = Sequence[Argument]


class ClusterClient[MasterClient: Client](Client):
    """A `Client` for a cluster. The keys of one call must be in one slot, and a call without keys goes to any master.

    `make` creates the client for one master.
    """

    may_share_connection = False

    def __init__(
        self, cluster: ClusterTopology, at: str, make: Callable[[ConnectionPool, str], MasterClient]
    ) -> None:
        super().__init__(None, at)
        self._cluster, self._make = cluster, make
        self._clients: dict[Address, MasterClient] = {}
        self._unavailable: dict[Address, tuple[float, BrokerUnavailable]] = {}

    @property
    def used_server_clients(self) -> Sequence[MasterClient]:
        """The clients of the masters that have been used."""
        return tuple(self._clients.values())

    @property
    def all_server_clients(self) -> Sequence[MasterClient]:
        """The clients of all masters."""
        return tuple(
            map(
                self._client_for_address, self._read_slot_map_with_coded_errors(lambda: self._cluster.masters)
            )
        )

    def run_script(
        self,
        script: LuaScript,
        keys: Sequence[str] | EncodedScriptKeys,
        arguments: Sequence[Argument],
        tracking: KeyTrackingCommands | None = None,
    ) -> Any:
        first = keys.first if isinstance(keys, EncodedScriptKeys) else keys[0]
        return self._call_master_of_key(
            first, lambda client: client.run_script(script, keys, arguments, tracking)
        )

    def run_script_and_wait_for_replicas(
        self,
        script: LuaScript,
        keys: Sequence[str] | EncodedScriptKeys,
        arguments: Sequence[Argument],
        replicas: int,
    ) -> Any:
        first = keys.first if isinstance(keys, EncodedScriptKeys) else keys[0]
        return self._call_master_of_key(
            first, lambda client: client.run_script_and_wait_for_replicas(script, keys, arguments, replicas)
        )

    def run_command(self, *command: Argument) -> Any:
        return self._call_master_of_key(
            _first_key_of_command(command), lambda client: client.run_command(*command)
        )

    def run_pipeline(self, commands: Iterable[Command]) -> list[Any]:
        return self._split_requests_across_masters(
            list(commands), _first_key_of_command, lambda client, share: client.run_pipeline(share)
        )

    def disconnect(self) -> None:
        for client in self.used_server_clients:
            client.disconnect()

    def _split_requests_across_masters[Request, Reply](
        self,
        requests: list[Request],
        key_of: Callable[[Request], str | bytes | None],
        call: Callable[[Client, list[Request]], list[Reply]],
    ) -> list[Reply]:
        """Send each master its share of the requests, and return the replies in the original order."""
        parts: dict[Address, list[int]] = {}
        for index, request in enumerate(requests):
            parts.setdefault(self._master_of_key(key_of(request)), []).append(index)
        replies_by_index: dict[int, Reply] = {}
        for master, indexes in parts.items():
            batch = [requests[index] for index in indexes]
            try:
                replies = self._call_master_or_fail_fast(
                    master,
                    lambda client, batch=batch: call(client, batch),  # type: ignore[misc]
                )
            except BrokerError as error:
                if not cluster_redirection_code(error.__cause__):
                    raise
                # Some keys have moved, so route each request separately.
                replies = [
                    self._call_master_of_key(key_of(item), lambda client, item=item: call(client, [item]))[0]  # type: ignore[misc]
                    for item in batch
                ]
            replies_by_index.update(zip(indexes, replies, strict=True))
        return [replies_by_index[index] for index in range(len(requests))]

    def _call_master_of_key[Reply](
        self, key: str | bytes | None, call: Callable[[MasterClient], Reply]
    ) -> Reply:
        """Call the master of a key, and retry briefly while the key is migrating."""
        give_up_at = time.monotonic() + _MIGRATION_WAIT_S
        while True:
            try:
                return self._call_master_or_fail_fast(self._master_of_key(key), call)
            except BrokerError as error:
                # A redirected command has not run, so it is safe to retry.
                if not cluster_redirection_code(error.__cause__) or time.monotonic() > give_up_at:
                    raise
            time.sleep(_PAUSE_S)

    def _call_master_or_fail_fast[Reply](
        self, master: Address, call: Callable[[MasterClient], Reply]
    ) -> Reply:
        """Call one master. If it was unreachable within the last second, raise that error again without waiting."""
        if master in self._unavailable:
            until, error = self._unavailable[master]
            if time.monotonic() < until:
                raise error
            del self._unavailable[master]
        try:
            return call(self._client_for_address(master))
        except BrokerError as error:
            cause = error.__cause__
            if cluster_redirection_code(cause) == "MOVED":
                self._cluster.invalidate()
            elif isinstance(cause, CONNECTION_ERRORS) and isinstance(error, BrokerUnavailable):
                self._cluster.invalidate(master)
                self._unavailable[master] = time.monotonic() + _FAIL_FAST_S, error
            raise

    def _master_of_key(self, key: str | bytes | None) -> Address:
        cluster = self._cluster
        if key is None:
            return self._read_slot_map_with_coded_errors(lambda: cluster.masters[0])
        return self._read_slot_map_with_coded_errors(
            lambda: cluster.master_of_slot(cluster.hash_slot_of_key(key))
        )

    def _read_slot_map_with_coded_errors[Reply](self, call: Callable[[], Reply]) -> Reply:
        try:
            return call()
        except exceptions.RedisError as error:
            raise to_broker_error(error, self.at) from error

    def _client_for_address(self, address: Address) -> MasterClient:
        client = self._clients.get(address)
        if client is None:
            created = self._make(self._cluster.pool_for_server(address), f"{address[0]}:{address[1]}")
            client = self._clients.setdefault(address, created)
        return client


def _first_key_of_command(command: Command) -> str | bytes | None:
    """Return a command's first key, or None if it has no keys."""
    if command[0] in ("TIME", "INFO", "CONFIG"):
        return None
    key = command[1]
    return key if isinstance(key, str | bytes) else str(key)
