"""Statements on the broker's database, and the creation of its tables on first use."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from celeriac.errors import BrokerError
from celeriac.transports.postgres import errors

# isort: split
import psycopg
from psycopg.abc import Params
from psycopg.rows import TupleRow

from celeriac.connections.postgres_connection import AutocommitConnection, create_tables, read_format_version
from celeriac.connections.postgres_pool import ConnectionPool, PoolLimits, get_shared_connection_pool
from celeriac.connections.sampling import FORCE_INDEXES
from celeriac.plan.postgres import PostgresUrl
from celeriac.transports.lease_timing import DEFAULT_LEASE_S
from celeriac.transports.postgres.schema import VERSION, schema_sql
lazy from celeriac.coordination.permits import SharedTransaction

#: The timeout of statements that read or delete a whole queue.
SLOW_TIMEOUT_S = 60.0
#: The advisory lock that is held while the tables are created ("CelB" in ASCII).
_SCHEMA_LOCK = 0x43656C42
#: The SQLSTATEs of a missing table, function and schema.
_MISSING = ("42P01", "42883", "3F000")
_FORMAT_TABLE = "celeriac_broker_format"


class ConnectionOptions(NamedTuple):
    """The transport options of this broker. Times are in seconds."""

    lease: float = DEFAULT_LEASE_S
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


class BrokerDatabase:
    """Runs statements with one user's timeouts. `{schema}` in a statement stands for the broker's schema.

    Failures raise `BrokerUnavailable`, or `BrokerError` if a retry cannot succeed.
    """

    def __init__(
        self, url: PostgresUrl, options: ConnectionOptions, pool: ConnectionPool | None = None
    ) -> None:
        self.url = url
        self.options = options
        self.pool = pool or get_shared_connection_pool(url)
        self._limits = PoolLimits(
            "broker", options.max_connections, options.connect_timeout, options.socket_timeout
        )

    def execute_creating_tables(
        self, statement: str, values: Params | None = None, *, timeout_s: float = 0.0
    ) -> list[TupleRow]:
        """Run and commit a statement, creating the tables first if necessary. Return its rows."""
        with self.borrow_connection() as session:
            self._find_or_create_tables(session, create=True)
            return self._execute(session, statement, values, timeout_s)

    def execute_if_tables_exist(
        self, statement: str, values: Params | None = None, *, timeout_s: float = 0.0
    ) -> list[TupleRow]:
        """Run a statement like `execute_creating_tables`, but return no rows if the tables do not exist."""
        with self.borrow_connection() as session:
            has_tables = self._find_or_create_tables(session, create=False)
            return self._execute(session, statement, values, timeout_s) if has_tables else []

    def read_from_indexes(self, statement: str, values: Params) -> list[TupleRow]:
        """Run a query like `execute_if_tables_exist`, with a plan that does not depend on the table's statistics."""
        with self.borrow_connection() as session:
            if not self._find_or_create_tables(session, create=False):
                return []
            with session.begin():
                session.execute(FORCE_INDEXES.encode(), prepare=False)
                return self._execute(session, statement, values, 0.0)

    def fetch_value_creating_tables(self, statement: str, *values: str | bytes) -> bytes:
        """Run a statement like `execute_creating_tables`, but with `AutocommitConnection.fetch_value`."""
        with self.borrow_connection() as session:
            self._find_or_create_tables(session, create=True)
            return session.fetch_value(self.qualify(statement), *values)

    def qualify(self, statement: str) -> str:
        """Insert the broker's schema into a statement."""
        return statement.replace("{schema}", f'"{self.url.schema}"')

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
            with self.pool.borrow_connection(self, self._limits) as session:
                yield session
        except psycopg.Error as error:
            raise self._translate(error) from error

    def add_to_transaction(
        self, transaction: SharedTransaction, statement: str, *values: str | bytes
    ) -> Callable[[], bytes]:
        """Add a statement to a transaction of the coordination store. The returned function gives its value."""
        return transaction.add_broker_statement(self.qualify(statement), *values, translate=self._translate)

    def _translate(self, error: psycopg.Error) -> BrokerError:
        if error.sqlstate in _MISSING:
            self.pool.broker_schemas.discard(self.url.schema)
        return errors.to_broker_error(error, self.url)

    def _execute(
        self, session: AutocommitConnection, statement: str, values: Params | None, timeout_s: float
    ) -> list[TupleRow]:
        session.timeout_s = max(session.timeout_s, timeout_s)
        # Only function calls are prepared. The cached plan of any other statement could date from an empty table.
        is_call = statement.startswith("SELECT * FROM {schema}.") and not session.is_pooled
        query: Any = self.qualify(statement)
        cursor = session.execute(query, values, prepare=is_call, binary=True)
        return cursor.fetchall() if cursor.rownumber is not None else []

    def _find_or_create_tables(self, session: AutocommitConnection, *, create: bool) -> bool:
        if self.url.schema in self.pool.broker_schemas:
            return True
        version = read_format_version(session, self.url, _FORMAT_TABLE)
        if version is None:
            if not create:
                return False
            version = create_tables(session, self.url, _FORMAT_TABLE, schema_sql(self.url), _SCHEMA_LOCK)
        if version > VERSION:
            raise BrokerError(
                "BROKER-655",
                f"the broker's tables have format {version}, and this Celeriac reads up to {VERSION}.",
                at=self.url.at,
                fix="upgrade Celeriac in this environment, or use another ?schema= in the URL",
            )
        self.pool.broker_schemas.add(self.url.schema)
        return True
