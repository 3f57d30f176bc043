"""How the parts of the SQL coordination store reach its database."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Connection

from celeriac.coordination.sql.transaction import Transaction


class DatabaseAccessors(NamedTuple):
    """The functions through which the permit and stream stores access the SQL coordination database.

    Attributes:
        reading: Opens a connection.
        writing: Opens a transaction. With `survives_power_loss=False` its commit does not wait for the disk.
        transaction: Opens a `Transaction`, with the same option. With `refuses_late=True` the server rolls it back
            if the caller has given up by then. With `unlocks_early=True`, PostgreSQL releases its locks before it waits
            for the disk.
        clock: Returns a SQL expression for the store's time.
        now: Reads the store's time.
        insert: The dialect's `insert`, which supports ON CONFLICT.
    """

    reading: Callable[[], AbstractContextManager[Connection]]
    writing: Callable[..., AbstractContextManager[Connection]]
    transaction: Callable[..., AbstractContextManager[Transaction]]
    clock: Callable[[], ColumnElement[float]]
    now: Callable[[Connection], float]
    insert: Callable[..., Any]
