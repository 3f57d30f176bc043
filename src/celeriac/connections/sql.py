"""SQLAlchemy engines for SQLite files and PostgreSQL servers."""

import importlib
import importlib.util
import logging
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import lru_cache
from pathlib import Path
from typing import Any
lazy from sqlite3 import Cursor

from sqlalchemy import URL, Connection, Dialect, Engine, QueuePool, create_engine, event, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError
from sqlalchemy.pool import Pool, PoolProxiedConnection
from sqlalchemy.util import LRUCache

from celeriac.connections import SQL_SCHEMES, sqlite
from celeriac.connections.postgres import READ_ONLY_STATE, TRANSIENT_STATES, TableOwner
from celeriac.connections.postgres_schema import create_schema
from celeriac.errors import RecordsError
from celeriac.origin import install_command
from celeriac.plan.brokers import is_postgres_url, scheme_of
from celeriac.plan.postgres import PostgresUrl, parse_url
from celeriac.system.forks import (
    no_fork,
    protect_inherited_from_gc,
    reset_after_fork,
    reset_if_forked,
)
from celeriac.system.private_files import make_private_file, make_private_folder
lazy from celeriac.connections import postgres_engine, postgres_pool
lazy from celeriac.connections.postgres_pool import get_shared_connection_pool

CONNECT_TIMEOUT_S = 5.0
#: How long PostgreSQL may take to answer a statement, and the test of an idle connection before it is used.
REPLY_TIMEOUT_S, PING_TIMEOUT_S = 10.0, 2.0
#: The timeout of statements that may read or delete many rows, and that of a migration's statements.
SLOW_TIMEOUT_S, _MIGRATION_TIMEOUT_S = 60.0, 3600.0
#: The connections that all engines of a process may use on one PostgreSQL database.
_MAX_CONNECTIONS = 15
#: The execution option in which a PostgreSQL engine keeps its `PostgresUrl`.
_URL_OPTION = "celeriac_url"
#: Marks the SQLite engines of this module.
_SQLITE_OPTION = "celeriac_sqlite"
#: Many engines last for one action or page. With a cache of its own, each would compile its statements again.
_COMPILED_STATEMENTS = LRUCache[object, object](1000)


def open_engine(url: str, folder: Path, owner: TableOwner = "records") -> Engine:
    """Return a fork-safe engine that connects on first use.

    Args:
        url: "sqlite:///relative/file", "sqlite:////absolute/file", or a URL for `celeriac.plan.postgres.parse_url`.
        folder: The directory against which a relative path is resolved. Missing parent directories are created.
        owner: Whose tables it uses, which decides their schema if a PostgreSQL URL specifies none.

    Raises:
        RecordsError: If the URL is invalid, the driver is missing, or the directory cannot be created.
    """
    try:
        if is_postgres_url(url) or scheme_of(url).startswith(("postgresql+", "postgres+")):
            return _create_postgres_engine(parse_url(url), owner)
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


def is_own_connection(connection: Connection) -> bool:
    """Return whether a connection comes from `open_engine`, and not from the application."""
    options = connection.get_execution_options()
    return _URL_OPTION in options or _SQLITE_OPTION in options


def insert_function_for_dialect(dialect: Dialect) -> Any:
    """Return the dialect's `insert`, which supports ON CONFLICT, without importing the other dialect."""
    return importlib.import_module(f"sqlalchemy.dialects.{dialect.name}").insert


class ForkSafePool(QueuePool):
    """A pool that detects a fork before it lends a connection. Register `reset_pool_after_fork` for its engine."""

    replacement: Pool | None = None

    def connect(self) -> PoolProxiedConnection:
        reset_if_forked()
        if self.replacement is not None:
            return self.replacement.connect()
        try:
            return super().connect()
        except PoolTimeoutError as error:
            # The stores treat this error as an outage. Any other would fail the task that is using them.
            raise OperationalError(
                None, None, TimeoutError("all connections of this process are busy")
            ) from error


# SQLAlchemy names a pool's logger after its class, so this one does not inherit the level of "sqlalchemy".
logging.getLogger(f"{__name__}.{ForkSafePool.__name__}").setLevel(logging.WARNING)


def reset_pool_after_fork(engine: Engine) -> None:
    """Give a forked child's engine a new pool, without closing the parent's connections."""
    inherited = engine.pool
    protect_inherited_from_gc(inherited)
    engine.dispose(close=False)
    if isinstance(inherited, ForkSafePool):
        inherited.replacement = engine.pool


@contextmanager
def open_connection(
    engine: Engine, timeout_s: float | None = None, *, is_atomic: bool = True
) -> Iterator[Connection]:
    """Yield a connection. On SQLite, forks by other threads wait until the block ends.

    Args:
        engine: The engine.
        timeout_s: How long PostgreSQL may take for each statement, instead of `REPLY_TIMEOUT_S`.
        is_atomic: If False, PostgreSQL may commit each statement by itself, which saves two requests.
    """
    with no_fork if engine.dialect.name == "sqlite" else nullcontext(), engine.connect() as connection:
        if timeout_s is not None:
            _set_reply_timeout(connection, timeout_s)
        if not is_atomic and _URL_OPTION in connection.get_execution_options():
            driver: Any = connection.connection.driver_connection
            # Behind a pooler, even one statement needs a transaction for its settings.
            driver.autocommit = not driver.is_pooled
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
def open_engine_if_database_exists(
    url: str, folder: Path, owner: TableOwner = "records"
) -> Iterator[Engine | None]:
    """Yield an engine like `open_engine`, or None if that would create an SQLite file."""
    scheme, _, path = url.partition("://")
    if scheme.partition("+")[0] == "sqlite" and not (folder / path.removeprefix("/")).exists():
        yield None
        return
    engine = open_engine(url, folder, owner)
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
        if url := engine.get_execution_options().get(_URL_OPTION):
            get_shared_connection_pool(url).close_idle()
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
            fix="give this user write access, or name another file in [celeriac].state, "
            "like sqlite:////var/lib/shop/records.db",
        ) from error
    model = _model_engine(path.absolute())
    options = {_SQLITE_OPTION: True, "compiled_cache": _COMPILED_STATEMENTS}
    return Engine(model.pool.recreate(), model.dialect, model.url, execution_options=options)


@lru_cache(maxsize=16)
def _model_engine(path: Path) -> Engine:
    """Return an engine that never connects. The engines of its file copy its pool, and share its dialect."""
    engine = create_engine(
        URL.create("sqlite+pysqlite", database=str(path)),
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


def close_engine(engine: Engine) -> None:
    """Close an engine's connections, unless another store shares them. The engine reconnects if it is used again."""
    reset_if_forked()
    engine.dispose()


def _create_postgres_engine(url: PostgresUrl, owner: TableOwner) -> Engine:
    if importlib.util.find_spec("psycopg") is None:
        raise RecordsError(
            "RECORD-005",
            "records on Postgres need the driver psycopg, which is not installed.",
            fix=install_command("postgres"),
            is_permanent=True,
        )
    limits = postgres_pool.PoolLimits(
        "sql", _MAX_CONNECTIONS, CONNECT_TIMEOUT_S, REPLY_TIMEOUT_S, ping_timeout_s=PING_TIMEOUT_S
    )
    options = {_URL_OPTION: url, "compiled_cache": _COMPILED_STATEMENTS}
    return postgres_engine.create_borrowing_engine(url, owner, limits, options)


def display_url(engine: Engine) -> str:
    """Return the URL of an engine without its password."""
    url: PostgresUrl | None = engine.get_execution_options().get(_URL_OPTION)
    return engine.url.render_as_string() if url is None else url.at


def create_missing_schema(connection: Connection) -> None:
    """Create the PostgreSQL schema of the connection's tables, if necessary, in the current transaction."""
    if _URL_OPTION in connection.get_execution_options():
        driver: Any = connection.connection.driver_connection
        create_schema(connection.exec_driver_sql, driver.schema, driver.marker)
