"""The outbox table, which is stored in the application's own database."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from sqlalchemy import BigInteger, Column, Float, Identity, Integer, LargeBinary, MetaData, Table, Text
from sqlalchemy.schema import BLANK_SCHEMA

NAME = "celeriac_outbox"
#: The outbox table that Celeriac creates itself. Its name differs, so that it never collides with a migration.
MANAGED_NAME = "celeriac_staged"
#: The supported databases. SQLAlchemy and Django use the same names.
KINDS = ("postgresql", "sqlite")


def outbox_table(metadata: MetaData) -> Table:
    """Add the outbox table to your metadata, so that `alembic revision --autogenerate` creates it.

    The table belongs in the database's default schema, even if the metadata has another. One table serves all tenants.

    Args:
        metadata: The SQLAlchemy metadata of your application.

    Returns:
        The table. Calling the function again returns the same object.
    """
    existing = metadata.tables.get(NAME)
    if existing is not None:
        return existing
    return Table(
        NAME,
        metadata,
        Column("id", BigInteger().with_variant(Integer(), "sqlite"), primary_key=True),
        *_outbox_columns_except_id(),
        schema=BLANK_SCHEMA,
        # Never reuse an id, like the table that Django creates.
        sqlite_autoincrement=True,
    )


def define_auto_created_outbox_table(schema: str) -> Table:
    """Return the outbox table that Celeriac creates in a PostgreSQL schema."""
    id_column = Column("id", BigInteger, Identity(), primary_key=True)
    return Table(MANAGED_NAME, MetaData(), id_column, *_outbox_columns_except_id(), schema=schema)


def _outbox_columns_except_id() -> list[Column[Any]]:
    return [
        # Seconds since the epoch.
        Column("written_at", Float, nullable=False),
        # Both are null for a task-sent event.
        Column("task", Text),
        Column("task_id", Text),
        # The error, if the row is quarantined, or the lease of the process that is publishing it.
        Column("trouble", Text),
        Column("payload", LargeBinary, nullable=False),
    ]


TABLE = outbox_table(MetaData())


class DatabaseInfo(NamedTuple):
    """The database behind a connection.

    Attributes:
        identity: Equal for two connections only if they reach the same database.
        name: The database's name on its server.
        has_outbox: Whether any schema has an outbox table.
        schema: The first schema with an outbox table on the search path that the connection started with.
    """

    identity: tuple[object, ...]
    name: str
    has_outbox: bool
    schema: str | None


# Neither query fails if the table is missing. An error would abort the caller's transaction.
_POSTGRES_QUERY = f"""
    SELECT current_database()::text, extract(epoch FROM pg_postmaster_start_time())::text, session_user::text,
        (SELECT reset_val FROM pg_catalog.pg_settings WHERE name = 'search_path'),
        ARRAY(
            SELECT nspname::text FROM pg_catalog.pg_class JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
            WHERE relname = '{NAME}'
        )
"""  # noqa: S608
_SQLITE_QUERY = f"""
    SELECT file, (SELECT count(*) FROM sqlite_master WHERE name = '{NAME}')
    FROM pragma_database_list WHERE name = 'main'
"""  # noqa: S608


def describe_database(kind: str, fetch_row: Callable[[str], Sequence[Any]]) -> DatabaseInfo:
    """Query a connection for its database.

    Args:
        kind: One of `KINDS`.
        fetch_row: Runs a query on the connection and returns its first row.
    """
    if kind == "sqlite":
        file, count = fetch_row(_SQLITE_QUERY)
        return DatabaseInfo(file_device_and_inode(file), file, bool(count), "main" if count else None)
    name, started_at, user, search_path, schemas = fetch_row(_POSTGRES_QUERY)
    entries = (entry.strip() for entry in search_path.split(","))
    path = (entry[1:-1].replace('""', '"') if entry.startswith('"') else entry.lower() for entry in entries)
    resolved = (user if schema == "$user" else schema for schema in path)
    default = next((schema for schema in resolved if schema in schemas), None)
    return DatabaseInfo((name, started_at), name, bool(schemas), default)


class SchemaTablesAndPrivileges(NamedTuple):
    """A connection's view of one PostgreSQL schema.

    Attributes:
        identity, name: As in `DatabaseInfo`.
        tables: The tables in the schema.
        forbidden: Those on which the connection lacks one of the requested privileges.
    """

    identity: tuple[object, ...]
    name: str
    tables: frozenset[str]
    forbidden: frozenset[str]


def query_schema_tables_and_privileges(
    schema: str, fetch_row: Callable[[str], Sequence[Any]], privileges: Sequence[str] = ("INSERT",)
) -> SchemaTablesAndPrivileges:
    """Query a PostgreSQL connection for its access to a schema, which need not exist."""
    tables = (
        "SELECT relname::text FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace "  # noqa: S608
        f"WHERE nspname = '{schema}' AND relkind IN ('r', 'p')"
    )
    checks = [f"has_table_privilege(c.oid, '{privilege}')" for privilege in privileges]
    is_allowed = " AND ".join(["has_schema_privilege(n.oid, 'USAGE')", *checks])
    name, started_at, found, forbidden = fetch_row(
        "SELECT current_database()::text, extract(epoch FROM pg_postmaster_start_time())::text, "  # noqa: S608
        f"ARRAY({tables}), ARRAY({tables} AND NOT ({is_allowed}))"
    )
    return SchemaTablesAndPrivileges((name, started_at), name, frozenset(found), frozenset(forbidden))


def file_device_and_inode(path: Path | str) -> tuple[object, ...]:
    """Return a value that is equal for all paths of one file. An in-memory or missing database equals no other."""
    try:
        status = os.stat(path)  # noqa: PTH116 - Path("") would be the working directory
    except OSError:
        return (object(),)
    return status.st_dev, status.st_ino
