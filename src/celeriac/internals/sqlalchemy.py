"""Connection state that SQLAlchemy 2.0 and 2.1 have no common public interface for, and their bridge to asyncio."""

from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import SessionTransaction
from sqlalchemy.util import await_only, greenlet_spawn

#: A plain function that runs under `greenlet_spawn` can wait for a coroutine with `await_only`.
__all__ = ["await_only", "existing_connection_of_transaction", "greenlet_spawn", "is_autocommit"]


def existing_connection_of_transaction(
    transaction: SessionTransaction, bind: Engine | Connection
) -> Connection | None:
    """Return the connection that a session's transaction has on `bind`. `Session.connection` would open one."""
    entry = transaction._connections.get(bind)
    return None if entry is None else entry[0]


def is_autocommit(connection: Connection) -> bool:
    """Return whether each statement on a PostgreSQL or SQLite connection is committed immediately."""
    adapter: Any = connection.connection.dbapi_connection
    if connection.dialect.name != "sqlite":
        return bool(getattr(adapter, "autocommit", False))
    # Applications often turn off the driver's transaction handling and emit BEGIN themselves.
    driver: Any = connection.connection.driver_connection
    return (adapter.isolation_level is None or getattr(driver, "autocommit", None) is True) and not (
        driver.in_transaction
    )
