"""The topology of a Redis Cluster: which master serves which keys."""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from redis import ConnectionPool
from redis.crc import key_slot
from redis.exceptions import ConnectionError, NoPermissionError, RedisError  # noqa: A004

from celeriac.connections.redis_connection import configure_pool
from celeriac.internals.redis_connection import Address
from celeriac.system.forks import reset_after_fork, reset_if_forked

_SLOTS = 16384
#: How long an unresponsive server is queried last.
_DEMOTED_S = 10.0


class ClusterTopology:
    """A thread-safe cache of a cluster's slot map, which is reloaded after a caller reports a change.

    Args:
        hosts: Any of the cluster's servers.
        connect: Creates a connection pool for one server.
        remap: Maps the "host:port" that a server announces to the "host:port" at which it is reachable.
    """

    def __init__(
        self,
        hosts: Sequence[Address],
        connect: Callable[[Address], ConnectionPool],
        remap: Mapping[str, str] | None = None,
    ) -> None:
        self._hosts, self._connect = tuple(hosts), connect
        self._remap = {
            _parse_address(announced): _parse_address(actual) for announced, actual in (remap or {}).items()
        }
        self._masters: tuple[Address, ...] = ()
        self._master_by_slot: list[Address | None] = []
        self._pools: dict[Address, ConnectionPool] = {}
        self._failed_at: dict[Address, float] = {}
        self._is_current = self._was_redirected = False
        self._lock = threading.RLock()
        reset_after_fork(self, ClusterTopology._reset_lock)

    def _reset_lock(self) -> None:
        # redis-py's pools detect a fork themselves.
        self._lock = threading.RLock()

    def hash_slot_of_key(self, key: str | bytes) -> int:
        """Return the slot of a key."""
        return int(key_slot(key.encode("utf-8", "surrogateescape") if isinstance(key, str) else key))

    def master_of_slot(self, slot: int) -> Address:
        """Return the master of a slot.

        Raises:
            ConnectionError: If no server responds, or the slot has no master.
        """
        self._reload_slots_if_stale()
        master = self._master_by_slot[slot]
        if master is None:
            # During a failover, servers forget the old master before they learn of the new one.
            self._is_current = False
            raise ConnectionError(f"no master of the cluster has slot {slot}")
        return master

    @property
    def masters(self) -> tuple[Address, ...]:
        """The masters that serve at least one slot."""
        self._reload_slots_if_stale()
        return self._masters

    def invalidate(self, unavailable: Address | None = None) -> None:
        """Reload the slot map on next use, because a server is unavailable or has redirected a command."""
        self._is_current = False
        if unavailable is None:
            self._was_redirected = True
        else:
            self._failed_at[unavailable] = time.monotonic()

    def pool_for_server(self, address: Address) -> ConnectionPool:
        """Return the connection pool of one server."""
        reset_if_forked()
        with self._lock:
            if address not in self._pools:
                self._pools[address] = configure_pool(self._connect(address))
            return self._pools[address]

    def close(self) -> None:
        """Close all connections."""
        reset_if_forked()
        with self._lock:
            pools, self._pools = self._pools, {}
        for pool in pools.values():
            pool.disconnect()

    def _reload_slots_if_stale(self) -> None:
        reset_if_forked()
        with self._lock:
            if not self._is_current:
                self._load_slot_map()

    def _load_slot_map(self) -> None:
        now = time.monotonic()
        servers = dict.fromkeys((*self._masters, *self._hosts))
        first_error: Exception | None = None
        for server in sorted(servers, key=lambda item: now - self._failed_at.get(item, 0.0) < _DEMOTED_S):
            try:
                self._update_slot_map(server, _query_slots(self.pool_for_server(server)))
            except NoPermissionError as error:
                if self._was_redirected:
                    raise NoPermissionError(
                        "the cluster has several masters, so the user needs the permission +cluster|slots"
                    ) from error
                # A cluster with one master works without the map.
                self._master_by_slot, self._masters = [server] * _SLOTS, (server,)
            except (RedisError, OSError) as error:
                self._failed_at[server] = now
                first_error = first_error or error
                continue
            self._is_current = True
            return
        raise ConnectionError(f"no server of the cluster answers: {first_error}") from first_error

    def _update_slot_map(self, queried: Address, ranges: Sequence[Any]) -> None:
        masters: list[Address | None] = [None] * _SLOTS
        for first, last, (host, port, *_), *_ in ranges:
            # A server that does not know its own host name expects the client to keep using the one it connected to.
            name = host.decode() if host else ""
            master = (queried[0] if name in ("", "?") else name, int(port))
            masters[first : last + 1] = [self._remap.get(master, master)] * (last + 1 - first)
        self._master_by_slot, self._masters = masters, tuple(dict.fromkeys(filter(None, masters)))


def _query_slots(pool: ConnectionPool) -> Sequence[Any]:
    connection: Any = pool.get_connection()
    try:
        connection.send_command("CLUSTER", "SLOTS")
        ranges: Sequence[Any] = connection.read_response(disable_decoding=True)
    except BaseException:
        connection.disconnect()
        raise
    finally:
        pool.release(connection)
    return ranges


def _parse_address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return host, int(port)
