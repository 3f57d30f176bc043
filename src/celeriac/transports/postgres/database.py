"""The connections to the broker's database, and the creation of its tables on first use."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple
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

#: The timeout of statements that read or delete a whole queue.
SLOW_TIMEOUT_S = 60.0
#: How long a thread waits for a busy connection before it opens another, and how long that one then stays unused.
_GROW_AFTER_S, _SPARE_KEPT_S = 0.02, 30.0
#: The advisory lock that is held while the tables are created ("CelB" in ASCII).
_SCHEMA_LOCK = 0x43656C42
#: The SQLSTATEs of a missing table, function and schema.
_MISSING = ("42P01", "42883", "3F000")
#: libpq parameters that the URL can override. Keepalives reveal a dead listening connection.
_DEFAULTS = {"application_name": "celeriac broker", "keepalives_idle": 30, "keepalives_interval": 5}


class Options(NamedTuple):
    """The transport options of this broker. Times are in seconds."""

    lease: float = 10.0
    connect_timeout: float = 5.0
    socket_timeout: float = 10.0
    max_connections: float = 2

    @classmethod
    def read(cls, options: Mapping[str, Any]) -> Options:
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


class Session(TimeoutConnection):
    """An autocommit connection.

    Attributes:
        is_pooled: Whether a pooler is in between, so that LISTEN and prepared statements may not work.
        needs_begin: Whether the default isolation level is not READ COMMITTED, on which the functions rely.
    """

    is_pooled = needs_begin = False
    returned_at = 0.0


def connect(url: PostgresUrl, options: Options) -> Session:
    """Open a connection. Raise psycopg's exceptions."""
    parameters: dict[str, Any] = {
        **_DEFAULTS,
        "connect_timeout": math.ceil(options.connect_timeout),
        **url.parameters(),
        "client_encoding": "utf8",
    }
    if "," in str(parameters.get("host")):
        parameters.setdefault("target_session_attrs", "read-write")
    # Name resolution and TLS setup take process-wide locks, which a fork must not inherit.
    with delay_forks():
        session = Session.connect(**parameters, autocommit=True)
    try:
        session.timeout_s = options.socket_timeout
        probe = "SELECT pg_backend_pid(), current_setting('transaction_isolation')"
        ((pid, isolation),) = session.execute(probe, prepare=False).fetchall()
        # A pooler reports its own id in the protocol's cancellation key.
        session.is_pooled = pid != session.info.backend_pid
        session.needs_begin = isolation != "read committed"
        session.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        if session.is_pooled:
            session.prepare_threshold = None
    except BaseException:
        session.close()
        raise
    return session


class ConnectionPool:
    """A thread-safe and fork-safe pool, which opens a further connection only while threads are waiting."""

    def __init__(self, url: PostgresUrl) -> None:
        self.url = url
        self.has_tables = False
        self._idle: deque[Session] = deque()
        self._users: WeakSet[object] = WeakSet()
        self._reset()
        reset_after_fork(self, ConnectionPool._reset)

    def _reset(self) -> None:
        protect_inherited_from_gc(*self._idle)
        self._idle, self._size = deque(), 0
        self._changed = threading.Condition()

    def __del__(self) -> None:
        reset_if_forked()
        for session in self._idle:
            session.close()

    def acquire(self, user: object, options: Options) -> Session:
        """Take a connection, which the caller must `release`."""
        reset_if_forked()
        started_at = time.monotonic()
        with self._changed:
            self._users.add(user)
            while not self._idle:
                waited_s = time.monotonic() - started_at
                may_grow = self._size < options.max_connections
                if may_grow and (not self._size or waited_s >= _GROW_AFTER_S):
                    self._size += 1
                    break
                if not may_grow and waited_s >= options.socket_timeout:
                    raise errors.unavailable_error("all connections of this process are busy", self.url)
                self._changed.wait((_GROW_AFTER_S if may_grow else options.socket_timeout) - waited_s)
            session = self._idle.pop() if self._idle else None
        try:
            # An idle connection is readable only if the server has closed it.
            if session is not None and wait_until_readable([session.fileno()], 0):
                session.close()
            return connect(self.url, options) if session is None or session.closed else session
        except BaseException:
            self.release(None)
            raise

    def release(self, session: Session | None) -> None:
        with self._changed:
            if session is None or session.closed:
                self._size -= 1
            else:
                session.returned_at = time.monotonic()
                self._idle.append(session)
                if session.returned_at - self._idle[0].returned_at > _SPARE_KEPT_S:
                    self._close_oldest()
            self._changed.notify()

    def leave(self, user: object) -> None:
        """Close the connections if `user` was the last one."""
        reset_if_forked()
        with self._changed:
            self._users.discard(user)
            while self._idle and not self._users:
                self._close_oldest()

    def _close_oldest(self) -> None:
        self._size -= 1
        self._idle.popleft().close()


_pools: WeakValueDictionary[str, ConnectionPool] = WeakValueDictionary()
_pools_lock = ProcessLocal(threading.Lock)


def shared_pool(url: str) -> ConnectionPool:
    """Return the pool that all of this process's kombu connections to a URL share."""
    with _pools_lock.get():
        pool = _pools.get(url)
        if pool is None:
            pool = _pools[url] = ConnectionPool(errors.parse_url(url))
        return pool


class Database:
    """Runs statements with one user's timeouts. `{schema}` in a statement stands for the broker's schema.

    Failures raise `BrokerUnavailable`, or `BrokerError` if a retry cannot succeed.
    """

    def __init__(self, pool: ConnectionPool, options: Options) -> None:
        self.pool = pool
        self.url = pool.url
        self.options = options

    def write(self, statement: str, values: Any = None, *, timeout_s: float = 0.0) -> list[Any]:
        """Run and commit a statement, creating the tables first if necessary. Return its rows."""
        with self.session() as session:
            self._find_tables(session, create=True)
            return self._execute(session, statement, values, timeout_s)

    def read(self, statement: str, values: Any = None, *, timeout_s: float = 0.0) -> list[Any]:
        """Run a statement like `write`, but return no rows if the tables do not exist."""
        with self.session() as session:
            has_tables = self._find_tables(session, create=False)
            return self._execute(session, statement, values, timeout_s) if has_tables else []

    def has_tables(self, *, create: bool = False) -> bool:
        """Return whether the tables exist, after creating them if `create` is set."""
        with self.session() as session:
            return self._find_tables(session, create=create)

    def close(self) -> None:
        self.pool.leave(self)

    @contextmanager
    def session(self) -> Iterator[Session]:
        """Lend a connection, and translate psycopg's exceptions."""
        try:
            session = self.pool.acquire(self, self.options)
            try:
                session.timeout_s = self.options.socket_timeout
                yield session
            except BaseException:
                # A signal may have interrupted a statement, or the server may be a demoted primary.
                session.close()
                raise
            finally:
                self.pool.release(session)
        except psycopg.Error as error:
            if error.sqlstate in _MISSING:
                self.pool.has_tables = False
            raise errors.to_broker_error(error, self.url) from error

    def _execute(self, session: Session, statement: str, values: Any, timeout_s: float) -> list[Any]:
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

    def _find_tables(self, session: Session, *, create: bool) -> bool:
        if self.pool.has_tables:
            return True
        exists = self._check_format(session)
        if create and not exists:
            session.timeout_s = max(session.timeout_s, Options().socket_timeout)
            with session.transaction():
                create_schema(session.execute, self.url.schema)
                session.execute(f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK})")
                # Another process may have created them while this one waited for the lock.
                if not self._check_format(session):
                    session.execute(schema_sql(self.url).encode())
        self.pool.has_tables = exists or create
        return exists or create

    def _check_format(self, session: Session) -> bool:
        # Query the catalog, because `to_regclass` can cache a negative answer.
        query = "SELECT 1 FROM pg_tables WHERE schemaname = %s AND tablename = 'celeriac_broker_format'"
        if not session.execute(query, (self.url.schema,)).fetchall():
            return False
        query = f"SELECT coalesce(max(version), 0) FROM {self.url.qualify('celeriac_broker_format')}"
        ((version,),) = session.execute(query).fetchall()
        if version > VERSION:
            raise BrokerError(
                "BROKER-655",
                f"the broker's tables have format {version}, and this Celeriac reads up to {VERSION}.",
                at=self.url.at,
                fix="upgrade Celeriac in this environment, or use another ?schema= in the URL",
            )
        return True
