"""SQLAlchemy engines for SQLite files and PostgreSQL servers."""

from __future__ import annotations

import importlib
import importlib.util
import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakSet, WeakValueDictionary

from sqlalchemy import URL, Connection, Dialect, Engine, QueuePool, create_engine, event, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError
from sqlalchemy.pool import Pool, PoolProxiedConnection

from celeriac.errors import RecordsError
from celeriac.origin import install_command
from celeriac.plan.brokers import is_postgres_url, scheme_of
from celeriac.plan.postgres import PostgresUrl, parse_url
from celeriac.stores import SQL_SCHEMES, sqlite
from celeriac.stores.postgres import READ_ONLY_STATE, TRANSIENT_STATES, create_schema, should_open_connection
from celeriac.system.deadlines import time_left_s
from celeriac.system.forks import (
    ProcessLocal,
    no_fork,
    protect_inherited_from_gc,
    reset_after_fork,
    reset_if_forked,
)
from celeriac.system.private_files import make_private_file, make_private_folder

if TYPE_CHECKING:
    from sqlite3 import Cursor

CONNECT_TIMEOUT_S = 5.0
#: How long PostgreSQL may take to answer a statement, and the test of an idle connection before it is used.
REPLY_TIMEOUT_S, PING_TIMEOUT_S = 10.0, 2.0
#: The timeout of statements that may read or delete many rows, and that of a migration's statements.
SLOW_TIMEOUT_S, _MIGRATION_TIMEOUT_S = 60.0, 3600.0
#: Writers of the history take turns, so they wait longer for a lock than the broker's statements do.
_LOCK_TIMEOUT = "15s"
#: How long a thread waits for the first connection to open before it opens another.
_FIRST_CONNECTION_S = 0.5
_BUSY_POLL_S, _FULL_POLL_S = 0.001, 0.1
_SURPLUS_KEPT_S = 30.0
#: The execution option in which a PostgreSQL engine keeps its `PostgresUrl`.
_URL_OPTION = "celeriac_url"


def open_engine(url: str, folder: Path) -> Engine:
    """Return a fork-safe engine that connects on first use.

    Args:
        url: "sqlite:///relative/file", "sqlite:////absolute/file", or a URL for `celeriac.plan.postgres.parse_url`.
        folder: The directory against which a relative path is resolved. Missing parent directories are created.

    Raises:
        RecordsError: If the URL is invalid, the driver is missing, or the directory cannot be created.
    """
    try:
        if is_postgres_url(url) or scheme_of(url).startswith(("postgresql+", "postgres+")):
            return _open_postgres_engine(url)
        parsed = make_url(url)
    except (ArgumentError, ValueError) as error:
        raise RecordsError(
            "RECORD-001",
            f'"{url}" is not a database URL.',
            known=["sqlite:///file", "postgresql://user:password@host/database"],
            fix="fix [celeriac].state",
        ) from error
    if parsed.get_backend_name() != "sqlite":
        raise RecordsError(
            "RECORD-002",
            f'records cannot be kept at "{url}": the scheme "{parsed.drivername}" is not supported.',
            known=SQL_SCHEMES,
            fix="use a SQLite or PostgreSQL URL in [celeriac].state",
        )
    engine = _create_sqlite_engine(parsed, folder)
    reset_after_fork(engine, reset_pool_after_fork)
    return engine


def insert_function_for_dialect(dialect: Dialect) -> Any:
    """Return the dialect's `insert`, which supports ON CONFLICT, without importing the other dialect."""
    return importlib.import_module(f"sqlalchemy.dialects.{dialect.name}").insert


class ForkSafePool(QueuePool):
    """A pool that detects a fork before it lends a connection. Register `reset_pool_after_fork` for its engine."""

    replacement: Pool | None = None

    def connect(self) -> PoolProxiedConnection:
        reset_if_forked()
        return super().connect() if self.replacement is None else self.replacement.connect()


class WaitBeforeGrowingPool(ForkSafePool):
    """An SQLAlchemy pool that waits briefly for a busy connection before it opens another one.

    A process has several background threads, and would otherwise keep a connection for each. `open_connection` closes
    the further connections when they are no longer needed.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **{**kwargs, "timeout": _FULL_POLL_S})
        self._has_connected = False
        self._needed_at = time.monotonic()
        self._waiters: set[int] = set()

    def connect(self) -> PoolProxiedConnection:
        reset_if_forked()
        started_at = time.monotonic()
        if self.replacement is None and self._are_all_connections_in_use():
            self._wait_for_busy_connection(started_at)
        while True:
            try:
                connection = super().connect()
            except PoolTimeoutError:
                if time.monotonic() - started_at > REPLY_TIMEOUT_S or not time_left_s():
                    reason = TimeoutError("all connections of this process are busy")
                    raise OperationalError(None, None, reason) from None
            else:
                self._has_connected = True
                return connection

    def _wait_for_busy_connection(self, started_at: float) -> None:
        least_s = 0.0 if self._has_connected else _FIRST_CONNECTION_S
        self._waiters.add(thread := threading.get_ident())
        try:
            while self._are_all_connections_in_use():
                waited_s = time.monotonic() - started_at
                if waited_s >= least_s and should_open_connection(waited_s, len(self._waiters)):
                    self._needed_at = time.monotonic()
                    return
                time.sleep(_BUSY_POLL_S)
        finally:
            self._waiters.discard(thread)

    def has_surplus_idle_connections(self) -> bool:
        """Return whether several connections are open, all idle, and no caller has recently needed another."""
        is_recent = time.monotonic() - self._needed_at < _SURPLUS_KEPT_S
        return not is_recent and self.checkedin() > 1 and not self.checkedout()

    def _are_all_connections_in_use(self) -> bool:
        return not self.checkedin() and self.checkedout() > 0


# SQLAlchemy names a pool's logger after its class, so these do not inherit the level of "sqlalchemy".
for _pool in (ForkSafePool, WaitBeforeGrowingPool):
    logging.getLogger(f"{__name__}.{_pool.__name__}").setLevel(logging.WARNING)


def reset_pool_after_fork(engine: Engine) -> None:
    """Give a forked child's engine a new pool, without closing the parent's connections."""
    inherited = engine.pool
    protect_inherited_from_gc(inherited)
    engine.dispose(close=False)
    if isinstance(inherited, ForkSafePool):
        inherited.replacement = engine.pool


@contextmanager
def open_connection(engine: Engine, timeout_s: float | None = None) -> Iterator[Connection]:
    """Yield a connection. On SQLite, forks by other threads wait until the block ends.

    Args:
        engine: The engine.
        timeout_s: How long PostgreSQL may take for each statement, instead of `REPLY_TIMEOUT_S`.
    """
    if isinstance(engine.pool, WaitBeforeGrowingPool):
        reset_if_forked()
        if engine.pool.has_surplus_idle_connections():
            engine.dispose()
    with no_fork if engine.dialect.name == "sqlite" else nullcontext(), engine.connect() as connection:
        if timeout_s is not None:
            _set_reply_timeout(connection, timeout_s)
        yield connection


def allow_slow_migration(connection: Connection) -> None:
    """Lift PostgreSQL's timeouts for the current transaction, which changes tables or waits for another that does."""
    if connection.dialect.name != "sqlite":
        _set_reply_timeout(connection, _MIGRATION_TIMEOUT_S)
        connection.exec_driver_sql(
            "SET LOCAL lock_timeout = '10min'; SET LOCAL idle_in_transaction_session_timeout = '60s'"
        )


def _set_reply_timeout(connection: Connection, timeout_s: float) -> None:
    if _URL_OPTION in connection.get_execution_options():
        driver: Any = connection.connection.driver_connection
        driver.timeout_s = timeout_s


@contextmanager
def open_engine_if_database_exists(url: str, folder: Path) -> Iterator[Engine | None]:
    """Yield an engine like `open_engine`, or None if that would create an SQLite file."""
    scheme, _, path = url.partition("://")
    if scheme.partition("+")[0] == "sqlite" and not (folder / path.removeprefix("/")).exists():
        yield None
        return
    engine = open_engine(url, folder)
    try:
        yield engine
    finally:
        close_engine(engine)


def outage_reason(error: DBAPIError) -> str:
    """Return the first line of the driver's message, without a full stop. libpq's further lines are generic advice."""
    return str(error.orig).strip().partition("\n")[0].rstrip(".")


def is_transient_database_error(error: DBAPIError, engine: Engine) -> bool:
    """Return whether an error is transient, so that the same statement may succeed later.

    On PostgreSQL this depends on the SQLSTATE. A read-only server may be a demoted primary, so its connections are
    closed.
    """
    state = getattr(error.orig, "sqlstate", None)
    if state is None:
        # Either the server was not reached, or an SQLite file is locked, full or cannot be opened.
        return isinstance(error, OperationalError) or error.connection_invalidated
    if state == READ_ONLY_STATE:
        engine.dispose()
    return error.connection_invalidated or state.startswith(TRANSIENT_STATES)


def _create_sqlite_engine(parsed: URL, folder: Path) -> Engine:
    if not parsed.database or parsed.database == ":memory:" or parsed.query:
        raise RecordsError(
            "RECORD-003",
            f'"{parsed.render_as_string()}" must specify a file path and no options.',
            fix="write three slashes and a path, four for an absolute one, like sqlite:///.celeriac/records.db",
        )
    path = folder / parsed.database
    try:
        make_private_folder(path.parent)
    except OSError as error:
        raise RecordsError(
            "RECORD-004",
            f"the database's folder cannot be created: {error.strerror}.",
            at=str(path.parent),
            fix="give this user write access, or name another file in [celeriac].state",
        ) from error
    engine = create_engine(
        URL.create("sqlite+pysqlite", database=str(path.absolute())),
        poolclass=ForkSafePool,
        connect_args={"timeout": sqlite.SQLITE_WAITS_S, "factory": sqlite.Connection},
    )
    event.listen(engine, "do_connect", lambda *_: make_private_file(path))
    event.listen(engine, "connect", _set_sqlite_pragmas)
    event.listen(engine, "do_execute", _execute_retrying_while_locked)
    return engine


def _set_sqlite_pragmas(connection: sqlite.Connection, _record: object) -> None:
    sqlite.enable_wal_and_vacuum(connection)
    # A dead letter leaves the broker once it is committed here, so the commit must survive a power failure.
    connection.execute("PRAGMA synchronous = FULL")
    connection.execute("PRAGMA foreign_keys = ON")


def _execute_retrying_while_locked(cursor: Cursor, statement: str, parameters: Any, _context: object) -> bool:
    sqlite.retry_while_locked(cursor.execute, sqlite.LOCK_WAIT_S, statement, parameters)
    return True


#: The engines by URL, and the views of each that stores are using.
_shared_engines: WeakValueDictionary[str, Engine] = WeakValueDictionary()
_open_views: WeakSet[Engine] = WeakSet()
_sharing = ProcessLocal(threading.Lock)


def _open_postgres_engine(url: str) -> Engine:
    """Return an engine. The stores of one schema, such as those beside a broker, share this process's connections."""
    parsed = parse_url(url)
    if parsed.schema is None:
        return _create_postgres_engine(parsed)
    with _sharing.get():
        engine = _shared_engines[url] = _shared_engines.get(url) or _create_postgres_engine(parsed)
        view = engine.execution_options()
        _open_views.add(view)
    return view


def close_engine(engine: Engine) -> None:
    """Close an engine's connections, unless another store shares them. The engine reconnects if it is used again."""
    reset_if_forked()
    with _sharing.get():
        _open_views.discard(engine)
        is_shared = any(view.pool is engine.pool for view in _open_views)
    if not is_shared:
        engine.dispose()


def _create_postgres_engine(url: PostgresUrl) -> Engine:
    """Return a fork-safe engine on which unqualified table names refer to the URL's schema."""
    if importlib.util.find_spec("psycopg") is None:
        raise RecordsError(
            "RECORD-005",
            "records on Postgres need the driver psycopg, which is not installed.",
            fix=install_command("postgres"),
            is_permanent=True,
        )
    from celeriac.stores.postgres_connection import PostgresConnection  # noqa: PLC0415 - needs psycopg

    settings = {"lock_timeout": _LOCK_TIMEOUT} | ({"search_path": url.schema} if url.schema else {})

    def connect() -> PostgresConnection:
        driver = PostgresConnection.open(url, CONNECT_TIMEOUT_S, REPLY_TIMEOUT_S, settings)
        driver.autocommit = False
        return driver

    engine = create_engine(
        "postgresql+psycopg://",
        creator=connect,
        poolclass=WaitBeforeGrowingPool,
        pool_pre_ping=True,
        use_native_hstore=False,
        execution_options={_URL_OPTION: url},
    )

    @event.listens_for(engine, "checkin")
    def prepare_for_ping(driver: PostgresConnection | None, *_: object) -> None:
        if driver is not None:
            driver.timeout_s = PING_TIMEOUT_S

    @event.listens_for(engine, "checkout")
    def prepare_for_statements(driver: PostgresConnection, *_: object) -> None:
        driver.timeout_s = REPLY_TIMEOUT_S

    @event.listens_for(engine, "begin")
    def apply_local_settings(connection: Connection) -> None:
        driver: Any = connection.connection.driver_connection
        if driver.local_settings:
            connection.exec_driver_sql(driver.local_settings.replace("%", "%%"))

    reset_after_fork(engine, reset_pool_after_fork)
    return engine


def display_url(engine: Engine) -> str:
    """Return the URL of an engine without its password."""
    url: PostgresUrl | None = engine.get_execution_options().get(_URL_OPTION)
    return engine.url.render_as_string() if url is None else url.at


def create_missing_schema(connection: Connection) -> None:
    """Create the PostgreSQL schema that the connection's URL specifies, if any, in the current transaction."""
    url: PostgresUrl | None = connection.engine.get_execution_options().get(_URL_OPTION)
    if url is not None:
        create_schema(connection.exec_driver_sql, url.schema)
