"""The application's connections at a fork, which every pool process would inherit and use at the same time.

SQLAlchemy's pools are replaced in each child. Any other connection is reported, unless it belongs to an object that is
known to handle forks.
"""

from __future__ import annotations

import gc
import logging
import os
import socket
import sqlite3
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import compress
from types import FrameType, FunctionType, ModuleType
from typing import Any
from weakref import WeakSet

from celery import Celery, Task

from celeriac.system.forks import protect_inherited_from_gc, reset_after_fork

#: Besides Celeriac's own, these classes reconnect after a fork, or only send. Celery resets Django's connections.
_SAFE_OWNERS = {
    "celery.backends.base.Backend",
    "diskcache.core.Cache",
    "django.db.backends.base.base.BaseDatabaseWrapper",
    "kombu.resource.Resource",
    "logging.Handler",
    "pymongo.synchronous.mongo_client.MongoClient",
    "redis.connection.ConnectionPool",
    "sqlalchemy.engine.base.Engine",
    "valkey.connection.ConnectionPool",
}
#: These can keep a `connection` that they have taken from a safe pool.
_BORROWERS = {"redis.client.PubSub", "redis.client.Redis", "valkey.client.PubSub", "valkey.client.Valkey"}
#: Nearly everything can be reached through these, so nothing is owned through them.
_SHARED = (type, ModuleType, FunctionType, FrameType, Celery, Task, logging.Logger)
#: The C library's lookups of users connect here, and detect a fork.
_SYSTEM_SOCKETS = "/var/lib/sss/"
#: Some versions of Python start with a few hundred frozen objects.
_FROZEN_AT_START = 1000


class EngineResetter:
    """Gives each SQLAlchemy engine an empty pool in a forked child, as SQLAlchemy's documentation prescribes."""

    def __init__(self) -> None:
        self._engines: WeakSet[Any] = WeakSet()

    def install(self) -> None:
        """Apply this to all later forks. Call it before `gc.freeze`, which hides the engines from a child."""
        with _unfrozen():
            self._find_engines()
        reset_after_fork(self, EngineResetter._replace_pools)

    def _find_engines(self) -> None:
        if engine := getattr(sys.modules.get("sqlalchemy.engine.base"), "Engine", None):
            # Unlike `get_objects`, this writes to none of the pages that a child shares with its parent.
            referrers = gc.get_referrers(engine, *engine.__subclasses__())
            self._engines.update(each for each in referrers if issubclass(type(each), engine))

    def _replace_pools(self) -> None:
        self._find_engines()
        for engine in list(self._engines):
            # A view from `execution_options` has no pool of its own, and a new pool would lose a database in memory.
            if "pool" in vars(engine) and not _is_in_memory(engine.url):
                protect_inherited_from_gc(engine.pool)
                engine.dispose(close=False)


ENGINES = EngineResetter()


def _is_in_memory(url: Any) -> bool:
    is_memory = not url.database or ":memory:" in url.database or url.query.get("mode") == "memory"
    return is_memory and url.get_backend_name() in ("sqlite", "duckdb")


def find_shared_connections() -> list[str]:
    """Return the address of each open connection that a forked child would share with this process."""
    gc.collect()
    peers, files = _peers_by_descriptor(), _instances(lambda kind: issubclass(kind, sqlite3.Connection))
    if not peers and not files:
        return []
    owners = _instances(
        lambda kind: str(kind.__module__).startswith("celeriac.") or _derives(kind, _SAFE_OWNERS)
    )
    # Django keeps its pools in a class attribute.
    owned = _reachable(
        [*owners, *(value for kind in set(map(type, owners)) for value in vars(kind).values())]
    )
    borrowed = [
        part
        for each in _instances(lambda kind: _derives(kind, _BORROWERS))
        if id(each) not in owned
        for part in getattr(vars(each).get("connection"), "__dict__", {}).values()
    ]
    safe = _descriptors(owned.values()) - _descriptors(borrowed)
    addresses = [peer for descriptor, peer in peers.items() if descriptor not in safe]
    for connection in files:
        with suppress(sqlite3.Error):  # It is closed, or belongs to another thread.
            if id(connection) not in owned:
                cursor = sqlite3.Cursor(connection)
                addresses += [
                    os.fsdecode(path) for _, _, path in cursor.execute("PRAGMA database_list") if path
                ]
    return sorted(addresses)


@contextmanager
def _unfrozen() -> Iterator[None]:
    """Show the garbage collector's functions the objects that the application has frozen."""
    is_frozen = gc.get_freeze_count() > _FROZEN_AT_START
    if is_frozen:
        gc.unfreeze()
    try:
        yield
    finally:
        if is_frozen:
            gc.freeze()


def _instances(is_wanted: Callable[[type], bool]) -> list[Any]:
    """Return the objects whose class is wanted.

    Only C code iterates over all objects. Another thread would fail if it ran while the list has its partial tuple.
    """
    with _unfrozen():
        kinds = list(map(type, gc.get_objects()))
        distinct = dict(zip(map(id, kinds), kinds, strict=True))
        wanted = {number for number, kind in distinct.items() if is_wanted(kind)}
        objects = gc.get_objects()
        found = list(compress(objects, map(wanted.__contains__, map(id, map(type, objects)))))
        del objects
    return found


def _derives(kind: type, names: set[str]) -> bool:
    return any(f"{base.__module__}.{base.__name__}" in names for base in kind.__mro__)


def _reachable(roots: list[object]) -> dict[int, object]:
    found: dict[int, object] = {}
    while roots:
        # `isinstance` would evaluate lazy objects, such as Django's settings.
        if id(each := roots.pop()) not in found and not issubclass(type(each), _SHARED):
            found[id(each)] = each
            roots += gc.get_referents(each)
    return found


def _descriptors(objects: Iterable[Any]) -> set[int]:
    found = set()
    for each in objects:
        if hasattr(type(each), "fileno"):
            with suppress(Exception):  # Each driver has its own error for a closed connection.
                found.add(each.fileno())
    return found


def _peers_by_descriptor() -> dict[int, str]:
    """Return the addresses to which this process has stream sockets, including those of C libraries."""
    peers, names = {}, []
    with suppress(OSError):
        names = os.listdir("/dev/fd")  # noqa: PTH208
    for descriptor in map(int, names):
        with suppress(OSError):
            # Under systemd, the standard streams are sockets.
            if descriptor > 2 and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                peers[descriptor] = _peer_of(descriptor)
    return {number: peer for number, peer in peers.items() if peer and not peer.startswith(_SYSTEM_SOCKETS)}


def _peer_of(descriptor: int) -> str:
    was_blocking = os.get_blocking(descriptor)
    with closing(socket.SocketType(fileno=os.dup(descriptor))) as copy:
        # With a default timeout, creating the copy has changed the original too.
        os.set_blocking(copy.fileno(), was_blocking)
        peer = copy.getpeername() if copy.type == socket.SOCK_STREAM else ""
    if isinstance(peer, tuple):
        return f"[{peer[0]}]:{peer[1]}" if ":" in str(peer[0]) else f"{peer[0]}:{peer[1]}"
    return os.fsdecode(peer).replace("\0", "@")
