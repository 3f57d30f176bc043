"""The schema that Celeriac's stores on PostgreSQL share, and the errors that they retry."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

#: The SQLSTATE of a write on a standby, including a demoted primary.
READ_ONLY_STATE = "25006"
#: The SQLSTATE prefixes of transient failures: lost connections, deadlocks, exhausted resources, lock conflicts,
#: operator intervention, system errors and idle-transaction timeouts.
TRANSIENT_STATES = ("08", "40", "53", "55006", "55P03", "57", "58", "25P03", READ_ONLY_STATE)
#: The advisory lock that is held while a schema is created ("CelS" in ASCII).
_SCHEMA_LOCK = 0x43656C53


def create_schema(execute: Callable[[str], Any], schema: str | None) -> None:
    """Create a schema in the caller's transaction, unless it exists or is None.

    Args:
        execute: Runs a statement and returns its cursor.
        schema: A name that `celeriac.plan.postgres.parse_url` has validated.
    """
    # CREATE SCHEMA IF NOT EXISTS needs the CREATE privilege even if the schema exists, and fails in a race.
    query = f"SELECT 1 FROM pg_catalog.pg_namespace WHERE nspname = '{schema}'"  # noqa: S608
    if schema is None or execute(query).fetchone():
        return
    execute(f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK})")
    if not execute(query).fetchone():
        execute(f'CREATE SCHEMA "{schema}"')
