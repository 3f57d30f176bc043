"""The connections to the broker's database, and the creation of its tables on first use."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from queue import Empty, Queue
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet, WeakValueDictionary

from celeriac.errors import BrokerError
from celeriac.transports.postgres import errors

# isort: split
import psycopg

from celeriac.plan.postgres import PostgresUrl
from celeriac.polling import wait_until_readable
from celeriac.stores.forks import (
    ProcessLocal,
    delay_forks,
    protect_inherited_from_gc,
    reset_after_fork,
    reset_if_forked,
)
from celeriac.stores.postgres import create_schema
from celeriac.stores.postgres_connection import TimeoutConnection
from celeriac.transports.postgres.schema import VERSION, schema_sql

if TYPE_CHECKING:
    from psycopg.abc import Params

#: The timeout of statements that read or delete a whole queue.
SLOW_TIMEOUT_S = 60.0
#: How long a thread waits for a busy connection before it opens another, and how long that one then stays unused.
_GROW_AFTER_S, _SPARE_IDLE_S = 0.02, 30.0
#: The advisory lock that is held while the tables are created ("CelB" in ASCII).
_SCHEMA_LOCK = 0x43656C42
#: The SQLSTATEs of a missing table, function and schema.
_MISSING = ("42P01", "42883", "3F000")
#: libpq parameters that the URL can override. Keepalives reveal a dead listening connection.
_DEFAULTS = {"application_name": "celeriac broker", "keepalives_idle": 30, "keepalives_interval": 5}
#: The server commits a fetch only after it has sent the batch. It must not wait long for a client that has vanished.
_SESSION_SETTINGS = (
    "SET tcp_user_timeout = '30s'; SET lock_timeout = '5s';"
    " SET default_transaction_isolation = 'read committed'"
)


class ConnectionOptions(NamedTuple):
    """The transport options of this broker. Times are in seconds."""

    lease: float = 10.0
    connect_timeout: float = 5.0
    socket_timeout: float = 10.0
    max_connections: float = 2

    @classmethod
    def from_transport_options(cls, options: Mapping[str, Any]) -> ConnectionOptions:
        """Read the options that are set, or raise BROKER-657."""
        values = {name: options[name] for name in cls._fields if options.get(name) is not None}
        for name, value in values.items():
            if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < math.inf:
                raise BrokerError(
                    "BROKER-657",
                    f"`{name}` is {value!r}, but must be a positive number.",
                    at="[celery] broker_transport_options",
                    fix=f"write {name} = {cls._field_defaults[name]:g}, or leave it out",
                )
        return cls(**values)


class AutocommitConnection(TimeoutConnection):
    """An autocommit connection.

    Attributes:
        is_pooled: Whether a pooler is in between, so that LISTEN and prepared statements may not work.
        needs_begin: Whether each statement must ask for READ COMMITTED, on which the functions rely.
    """

    is_pooled = needs_begin = False


def connect(url: PostgresUrl, options: ConnectionOptions) -> AutocommitConnection:
    """Open a connection. Raise psycopg's exceptions."""
    parameters: dict[str, Any] = {
        **_DEFAULTS,
        "connect_timeout": math.ceil(options.connect_timeout),
        **url.connect_arguments(),
        "client_encoding": "utf8",
    }
    # Name resolution and TLS setup take process-wide locks, which a fork must not inherit.
    with delay_forks():
        session = AutocommitConnection.connect(**parameters, autocommit=True)
    try:
        session.timeout_s = options.socket_timeout
        probe = "SELECT pg_backend_pid(), current_setting('transaction_isolation')"
        ((pid, isolation),) = session.execute(probe, prepare=False).fetchall()
        # A pooler reports its own id in the protocol's cancellation key.
        session.is_pooled = pid != session.info.backend_pid
        session.needs_begin = session.is_pooled and isolation != "read committed"
        session.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        if session.is_pooled:
            session.prepare_threshold = None
        else:
            session.execute(_SESSION_SETTINGS, prepare=False)
    except BaseException:
        session.close()
        raise
    return session


class _ConnectionSlot:
    """One place in the connection pool. It holds a connection once that has been opened."""

    session: AutocommitConnection | None = None
    returned_at = 0.0

    def close(self) -> None:
        if self.session is not None:
            self.session.close()


class ConnectionPool:
    """A thread-safe and fork-safe pool, which opens a further connection only while threads are waiting.

    Threads are served in order, so that busy senders cannot starve the renewal of a lease.
    """

    def __init__(self, url: PostgresUrl) -> None:
        self.url = url
        self.has_tables = False
        self._idle: deque[_ConnectionSlot] = deque()
        self._users: WeakSet[object] = WeakSet()
        self._reset_after_fork()
        reset_after_fork(self, ConnectionPool._reset_after_fork)

    def _reset_after_fork(self) -> None:
        protect_inherited_from_gc(*self._idle)
        self._lock = threading.RLock()
        self._idle = deque()
        # A weak set, so that a slot that an exception from a signal handler kept from being released is not lost.
        self._slots: WeakSet[_ConnectionSlot] = WeakSet()
        self._waiters: deque[Queue[_ConnectionSlot]] = deque()

    def __del__(self) -> None:
        reset_if_forked()
        for slot in self._idle:
            slot.close()

    @contextmanager
    def borrow_connection(self, user: object, options: ConnectionOptions) -> Iterator[AutocommitConnection]:
        """Lend a connection for the block. Raise psycopg's exceptions."""
        reset_if_forked()
        slot = self._acquire(user, options)
        try:
            session = slot.session
            # An idle connection is readable only if the server has closed it.
            if session is None or session.closed or wait_until_readable([session.fileno()], 0):
                slot.close()
                session = slot.session = connect(self.url, options)
            session.timeout_s = options.socket_timeout
            yield session
        except BaseException:
            # A signal may have interrupted a statement, or the server may be a demoted primary.
            slot.close()
            raise
        finally:
            self._release(slot)

    def _acquire(self, user: object, options: ConnectionOptions) -> _ConnectionSlot:
        with self._lock:
            self._users.add(user)
            if self._idle:
                return self._idle.pop()
            if not self._slots:
                return self._new_slot()
            inbox: Queue[_ConnectionSlot] = Queue()
            self._waiters.append(inbox)
        deadline = time.monotonic() + options.socket_timeout
        wait_s = _GROW_AFTER_S
        try:
            while True:
                with suppress(Empty):
                    return inbox.get(timeout=wait_s)
                wait_s = min(wait_s * 2, 1.0)
                with self._lock:
                    if inbox.empty() and len(self._slots) < options.max_connections:
                        self._waiters.remove(inbox)
                        return self._new_slot()
                    if inbox.empty() and time.monotonic() > deadline:
                        self._waiters.remove(inbox)
                        break
        except BaseException:
            with self._lock, suppress(ValueError):
                self._waiters.remove(inbox)
            if not inbox.empty():
                self._release(inbox.get())
            raise
        raise errors.unavailable_error("all connections of this process are busy", self.url)

    def _new_slot(self) -> _ConnectionSlot:
        slot = _ConnectionSlot()
        self._slots.add(slot)
        return slot

    def _release(self, slot: _ConnectionSlot) -> None:
        with self._lock:
            if self._waiters:
                self._waiters.popleft().put(slot)
            elif slot.session is None or slot.session.closed:
                self._slots.discard(slot)
            else:
                slot.returned_at = time.monotonic()
                self._idle.append(slot)
                if slot.returned_at - self._idle[0].returned_at > _SPARE_IDLE_S:
                    self._close_oldest_idle_connection()

    def remove_user(self, user: object) -> None:
        """Unregister a user of the pool, and close the idle connections if no user remains."""
        reset_if_forked()
        with self._lock:
            self._users.discard(user)
            while self._idle and not self._users:
                self._close_oldest_idle_connection()

    def _close_oldest_idle_connection(self) -> None:
        slot = self._idle.popleft()
        self._slots.discard(slot)
        slot.close()


_pools: WeakValueDictionary[str, ConnectionPool] = WeakValueDictionary()
_pools_lock = ProcessLocal(threading.Lock)


def get_shared_connection_pool(url: str) -> ConnectionPool:
    """Return the pool that all of this process's kombu connections to a URL share."""
    with _pools_lock.get():
        pool = _pools.get(url)
        if pool is None:
            pool = _pools[url] = ConnectionPool(errors.parse_broker_url_or_raise(url))
        return pool


class BrokerDatabase:
    """Runs statements with one user's timeouts. `{schema}` in a statement stands for the broker's schema.

    Failures raise `BrokerUnavailable`, or `BrokerError` if a retry cannot succeed.
    """

    def __init__(self, pool: ConnectionPool, options: ConnectionOptions) -> None:
        self.pool = pool
        self.url = pool.url
        self.options = options

    def execute_creating_tables(
        self, statement: str, values: Params | None = None, *, timeout_s: float = 0.0
    ) -> list[Any]:
        """Run and commit a statement, creating the tables first if necessary. Return its rows."""
        with self.borrow_connection() as session:
            self._find_or_create_tables(session, create=True)
            return self._execute(session, statement, values, timeout_s)

    def execute_if_tables_exist(
        self, statement: str, values: Params | None = None, *, timeout_s: float = 0.0
    ) -> list[Any]:
        """Run a statement like `execute_creating_tables`, but return no rows if the tables do not exist."""
        with self.borrow_connection() as session:
            has_tables = self._find_or_create_tables(session, create=False)
            return self._execute(session, statement, values, timeout_s) if has_tables else []

    def has_tables(self, *, create: bool = False) -> bool:
        """Return whether the tables exist, after creating them if `create` is set."""
        with self.borrow_connection() as session:
            return self._find_or_create_tables(session, create=create)

    def close(self) -> None:
        self.pool.remove_user(self)

    @contextmanager
    def borrow_connection(self) -> Iterator[AutocommitConnection]:
        """Lend a connection, and translate psycopg's exceptions."""
        try:
            with self.pool.borrow_connection(self, self.options) as session:
                yield session
        except psycopg.Error as error:
            if error.sqlstate in _MISSING:
                self.pool.has_tables = False
            raise errors.to_broker_error(error, self.url) from error

    def _execute(
        self, session: AutocommitConnection, statement: str, values: Params | None, timeout_s: float
    ) -> list[Any]:
        session.timeout_s = max(session.timeout_s, timeout_s)
        # Only function calls are prepared. The cached plan of any other statement could date from an empty table.
        is_call = statement.startswith("SELECT * FROM {schema}.") and not session.is_pooled
        query: Any = statement.replace("{schema}", f'"{self.url.schema}"')
        if session.needs_begin:
            with session.transaction():
                cursor = session.execute(query, values, prepare=is_call, binary=True)
        else:
            cursor = session.execute(query, values, prepare=is_call, binary=True)
        return cursor.fetchall() if cursor.rownumber is not None else []

    def _find_or_create_tables(self, session: AutocommitConnection, *, create: bool) -> bool:
        if self.pool.has_tables:
            return True
        exists = self._has_tables_of_supported_format(session)
        if create and not exists:
            session.timeout_s = max(session.timeout_s, ConnectionOptions().socket_timeout)
            with session.transaction():
                session.execute("SET LOCAL lock_timeout = '60s'")
                create_schema(session.execute, self.url.schema)
                session.execute(f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK})")
                # Another process may have created them while this one waited for the lock.
                if not self._has_tables_of_supported_format(session):
                    session.execute(schema_sql(self.url).encode())
        self.pool.has_tables = exists or create
        return exists or create

    def _has_tables_of_supported_format(self, session: AutocommitConnection) -> bool:
        # Query the catalog, because `to_regclass` can cache a negative answer.
        query = "SELECT 1 FROM pg_tables WHERE schemaname = %s AND tablename = 'celeriac_broker_format'"
        if not session.execute(query, (self.url.schema,)).fetchall():
            return False
        query = (
            f"SELECT coalesce(max(version), 0) FROM {self.url.qualified_table_name('celeriac_broker_format')}"
        )
        ((version,),) = session.execute(query).fetchall()
        if version > VERSION:
            raise BrokerError(
                "BROKER-655",
                f"the broker's tables have format {version}, and this Celeriac reads up to {VERSION}.",
                at=self.url.at,
                fix="upgrade Celeriac in this environment, or use another ?schema= in the URL",
            )
        return True
