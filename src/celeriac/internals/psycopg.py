"""Connection state that psycopg has no public interface for."""

from importlib import import_module
from typing import Any

from celeriac.internals.annotations import signature_of


def transaction_depth(connection: Any) -> int:
    """Return the number of open `connection.transaction()` blocks. Inside one, psycopg forbids `commit()`."""
    return int(connection._num_transactions)


def cancel_statements_on(*kinds: type[BaseException]) -> None:
    """Make psycopg cancel the statement that one of these exceptions interrupts, as it does for Ctrl+C."""
    module: Any = import_module("psycopg.connection")
    module._INTERRUPTED = (KeyboardInterrupt, SystemExit, *kinds)


def reopen_pool(pool: Any, base: Any) -> None:
    """Give a pool new connections and threads. psycopg_pool refuses to open one twice.

    Args:
        base: psycopg_pool's `ConnectionPool`, which keeps each argument in an attribute of about the same name.
    """
    attributes = {name.lstrip("_"): value for name, value in vars(pool).items()}
    names = signature_of(base.__init__).parameters.keys() & attributes.keys()
    base.__init__(pool, **{name: attributes[name] for name in names}, open=True)
