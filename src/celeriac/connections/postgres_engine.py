"""SQLAlchemy engines that borrow their connections from the process's `ConnectionPool`."""

import os
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from sqlalchemy import Connection, Dialect, Engine, NullPool, create_engine, event, make_url
from sqlalchemy.dialects import registry

from celeriac.connections.postgres import TableOwner
from celeriac.connections.postgres_connection import AutocommitConnection
from celeriac.connections.postgres_pool import PoolLimits, get_shared_connection_pool
from celeriac.internals.sqlalchemy_dialect import QuickStartDialect
from celeriac.plan.postgres import PostgresUrl

#: Writers of the history take turns, so they wait longer for a lock than the broker's statements do.
_SET_LOCK_TIMEOUT = "SET LOCAL lock_timeout = '15s'"
registry.register("postgresql.celeriac", QuickStartDialect.__module__, QuickStartDialect.__name__)
_ENGINE_URL = make_url("postgresql+celeriac://")
#: The console and scrapes open many short-lived engines, and a new dialect may have to ask for the default schema.
_initialized_dialects: dict[PostgresUrl, Dialect] = {}
#: The execution option in which an engine keeps the function behind `borrow_session`.
_LENDER_OPTION = "celeriac_lender"

type SessionAndSchema = tuple[AutocommitConnection, str | None]


class _BorrowedConnection:
    """Stands in for a psycopg connection. `close` restores its settings and returns it to the pool."""

    session: AutocommitConnection
    schema: str | None
    marker: str | None
    _loan: ExitStack
    _pid: int

    def __init__(
        self, session: AutocommitConnection, schema: str | None, marker: str | None, loan: ExitStack
    ) -> None:
        vars(self).update(session=session, schema=schema, marker=marker, _loan=loan, _pid=os.getpid())
        loan.callback(_restore_settings, session, session.prepare_threshold)
        # A cached plan could date from an empty table.
        session.autocommit, session.prepare_threshold = False, None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.session, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.session, name, value)

    def add_notice_handler(self, _handler: object) -> None:
        """Do nothing, because SQLAlchemy would add another handler for each loan."""

    def rollback(self) -> None:
        if self._pid == os.getpid():
            self.session.rollback()

    def close(self) -> None:
        if self._pid == os.getpid():
            self._loan.close()


def _restore_settings(session: AutocommitConnection, prepare_threshold: int | None) -> None:
    if session.pgconn.transaction_status != TransactionStatus.IDLE:
        session.close()
        return
    session.autocommit, session.prepare_threshold = True, prepare_threshold
    if session.isolation_level != psycopg.IsolationLevel.READ_COMMITTED:
        session.isolation_level = psycopg.IsolationLevel.READ_COMMITTED


def borrow_session(engine: Engine) -> AbstractContextManager[SessionAndSchema]:
    """Lend one of an engine's connections without SQLAlchemy. Behind a pooler, the caller must apply the schema."""
    loan: AbstractContextManager[SessionAndSchema] = engine.get_execution_options()[_LENDER_OPTION]()
    return loan


def create_borrowing_engine(
    url: PostgresUrl, owner: TableOwner, limits: PoolLimits, options: Mapping[str, object]
) -> Engine:
    """Return a fork-safe engine on which unqualified table names refer to the schema of `owner`.

    With the execution option `sets_lock_timeout`, the caller sets that timeout in its own transactions.
    """
    pool = get_shared_connection_pool(url)

    @contextmanager
    def lend_session() -> Iterator[SessionAndSchema]:
        with pool.borrow_connection(borrow, limits) as session:
            schema = pool.find_schema(session, url, owner)
            session.use_schema(schema)
            yield session, schema

    def borrow() -> _BorrowedConnection:
        with ExitStack() as loan:
            session, schema = loan.enter_context(lend_session())
            return _BorrowedConnection(session, schema, pool.find_marker(url, owner), loan.pop_all())

    options = {**options, _LENDER_OPTION: lend_session}
    if dialect := _initialized_dialects.get(url):
        engine = Engine(NullPool(borrow, dialect=dialect), dialect, _ENGINE_URL, execution_options=options)
    else:
        engine = create_engine(
            _ENGINE_URL,
            creator=borrow,
            poolclass=NullPool,
            use_native_hstore=False,
            execution_options=options,
        )

        @event.listens_for(engine, "engine_connect")
        def remember_dialect(connection: Connection) -> None:
            _initialized_dialects[url] = connection.dialect

    @event.listens_for(engine, "invalidate")
    def discard(driver: _BorrowedConnection, *_: object) -> None:
        driver.session.close()

    @event.listens_for(engine, "engine_disposed")
    def leave_pool(_: Engine) -> None:
        pool.remove_user(borrow)

    @event.listens_for(engine, "begin")
    def apply_local_settings(connection: Connection) -> None:
        driver: Any = connection.connection.driver_connection
        settings = list(driver.list_local_settings(driver.schema))
        if not connection.get_execution_options().get("sets_lock_timeout"):
            settings.append(_SET_LOCK_TIMEOUT)
        if settings and not driver.autocommit:
            connection.exec_driver_sql("; ".join(settings).replace("%", "%%"))

    return engine
