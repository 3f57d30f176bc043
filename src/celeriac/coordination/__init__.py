"""The coordination store: leader leases, versioned documents, counters, rates and permits.

Every operation is atomic and uses the store's clock. Redis, PostgreSQL and SQLite implement the same protocol. If the
store is unreachable, operations raise `CoordinationUnavailable`, and callers must not rely on an earlier answer beyond
its expiry.
"""

from pathlib import Path

lazy from sqlalchemy import inspect
lazy from sqlalchemy.exc import DBAPIError

from celeriac.connections import REDIS_SCHEMES, SQL_SCHEMES
from celeriac.coordination.document_reader import DocumentReader, ServerDocumentReader, SQLiteDocumentReader
from celeriac.coordination.protocol import (
    ABSENT,
    ANY_VERSION,
    Change,
    Committed,
    ConditionalWrite,
    Coordination,
    LeaseTerm,
    VersionedValue,
    Write,
)
from celeriac.coordination.rate_limit import RateSpec
from celeriac.errors import CoordinationError, CoordinationUnavailable, redacted
from celeriac.lazy_names import loaded_names
lazy from celeriac.connections.redis import open_redis
lazy from celeriac.connections.sql import (
    is_transient_database_error,
    open_connection,
    open_engine_if_database_exists,
    outage_reason,
)
lazy from celeriac.coordination.redis.store import RedisCoordination
lazy from celeriac.coordination.sql.store import SqlCoordination
lazy from celeriac.coordination.sql.tables import layout

__dir__ = loaded_names(globals())

__all__ = [
    "ABSENT",
    "ANY_VERSION",
    "Change",
    "Committed",
    "ConditionalWrite",
    "Coordination",
    "DocumentReader",
    "LeaseTerm",
    "RateSpec",
    "VersionedValue",
    "Write",
    "has_forbidden_tables",
    "open_coordination",
    "open_document_reader",
    "tables_exist",
]


def open_coordination(url: str, folder: Path = Path(), key_prefix: str = "") -> Coordination:
    """Return a coordination store, which connects on first use.

    Args:
        url: The URL of a Redis server in any form that `open_redis` accepts, of PostgreSQL, or of an SQLite file.
        folder: The directory against which a relative file path is resolved.
        key_prefix: The prefix of the keys in Redis, unless the URL has one.

    Raises:
        CoordinationError: If the scheme is not supported, or a Redis URL is invalid or lacks its driver.
        RecordsError: If an SQL URL is invalid or lacks its driver.
    """
    scheme = url.partition(":")[0].partition("+")[0]
    # The drivers are optional and slow to import.
    if scheme in REDIS_SCHEMES:
        open_redis(url).close()
        return RedisCoordination(url, key_prefix)
    if scheme in SQL_SCHEMES:
        return SqlCoordination(url, folder)
    raise CoordinationError(
        "COORD-008",
        f'coordination cannot use "{url}": the scheme "{scheme}" is not supported.',
        known=[*REDIS_SCHEMES, *SQL_SCHEMES],
        fix="use a Redis, PostgreSQL or SQLite URL in [celeriac].coordination",
    )


def open_document_reader(url: str, folder: Path = Path()) -> DocumentReader:
    """Return a document reader that never creates the store. Arguments and errors are those of `open_coordination`."""
    scheme, _, path = url.partition("://")
    if scheme.partition("+")[0] == "sqlite":
        return SQLiteDocumentReader((folder / path.removeprefix("/")).absolute())
    return ServerDocumentReader(open_coordination(url, folder))


def has_forbidden_tables(url: str) -> bool:
    """Return whether a PostgreSQL database has a store's tables in a schema that the URL's role may not use.

    Raises:
        RecordsError: If the URL is invalid.
        CoordinationUnavailable: If the database is unavailable.
    """
    query = (
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_class "
        "WHERE relname = %(name)s AND NOT has_schema_privilege(relnamespace, 'USAGE'))"
    )
    with open_engine_if_database_exists(url, Path(), "store") as engine:
        assert engine is not None
        try:
            with open_connection(engine, is_atomic=False) as connection:
                return bool(connection.exec_driver_sql(query, {"name": layout.name}).scalar())
        except DBAPIError as error:
            raise _unavailable_error(url, error) from error


def tables_exist(url: str, folder: Path = Path()) -> bool:
    """Return whether the store's tables exist, without creating them. Redis needs none.

    Raises:
        RecordsError: If the URL is invalid.
        CoordinationError: If the database is unavailable or rejects the query.
    """
    if url.partition(":")[0].partition("+")[0] not in SQL_SCHEMES:
        return True
    with open_engine_if_database_exists(url, folder, "store") as engine:
        if engine is None:
            return False
        try:
            with open_connection(engine, is_atomic=False) as connection:
                return inspect(connection).has_table(layout.name)
        except DBAPIError as error:
            if is_transient_database_error(error, engine):
                raise _unavailable_error(url, error) from error
            raise CoordinationError(
                "COORD-007", f"the coordination store failed: {error.orig}.", at=redacted(url)
            ) from error


def _unavailable_error(url: str, error: DBAPIError) -> CoordinationUnavailable:
    return CoordinationUnavailable(
        "COORD-006",
        f"the coordination store is unavailable: {outage_reason(error)}.",
        at=redacted(url),
        fix="start the server, stop the process that locks the file, or free some disk space",
    )
