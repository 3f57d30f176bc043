"""Connection state that psycopg has no public interface for."""

from __future__ import annotations

from typing import Any


def transaction_depth(connection: Any) -> int:
    """Return the number of open `connection.transaction()` blocks. Inside one, psycopg forbids `commit()`."""
    return int(connection._num_transactions)
