"""Write transactions that need few round trips, so that their locks are short even if the server is far away.

PostgreSQL receives the statements only when the caller reads a reply or commits. A transaction that reads its replies
after the commit is therefore one request, and holds no lock while anything travels. One that adds all its queries,
reads their replies and then adds its writes holds its locks for one round trip. SQLite runs each statement at once.

Both databases run the same statements, which are written for PostgreSQL with parameters such as `:name`. `:now` is the
store's time at the start of the transaction, or at its last `lock` or `read_clock`. `:refusal` is NULL
until `refuse` sets it.
"""

import re
import sqlite3
from collections.abc import Callable
from functools import cache
from typing import Any, Protocol

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from celeriac.errors import CoordinationUnavailable

#: The rows of a statement that is given as text.
type Rows = list[tuple[Any, ...]]
#: Returns a statement's rows, and waits for them if necessary.
type Reply = Callable[[], Rows]

#: Separates the parts of a statement that `together` has built.
PART_SEPARATOR = ";"

_SQLITE_SPELLINGS = {
    r"ctid = ANY\(ARRAY\(": "(rowid IN (",
    r"\bctid\b": "rowid",
    r"\bleast\(": "min(",
    r"\bgreatest\(": "max(",
    r"\bposition\((\S+) IN (\w+)\)": r"instr(\2, \1)",
    r" FOR (UPDATE|SHARE)\b": "",
    r"\bjson_each_text\((:\w+)::json\)": r"json_each(\1)",
}


def together(*statements: str) -> str:
    """Join statements into one, whose reply has the rows of them all, in any order.

    PostgreSQL runs them as one statement, and SQLite one after another. So none may depend on the changes of another,
    no two may change the same row, and those that return rows must have the same columns.
    """
    return PART_SEPARATOR.join(statements)


class Transaction(Protocol):
    """Runs statements in the order in which they are added. A failure is raised at the commit, or earlier."""

    def add(self, statement: str, **values: object) -> Reply:
        """Add a statement. Values for which it has no parameter are ignored."""

    def lock(self, statement: str, **values: object) -> None:
        """Add a write that locks one row, and update `:now` once it has the lock."""

    def refuse(self, reason: str, **values: object) -> Callable[[], str | None]:
        """Set `:refusal` to an expression, which is a text or NULL. The returned function gives its value."""

    def read_clock(self) -> Callable[[], float]:
        """Update `:now`, as is necessary after waiting for a lock. The returned function gives that time."""

    def check_deadline(self) -> None:
        """Raise `CoordinationUnavailable` if the caller has given up waiting for this transaction."""


class SqliteTransaction:
    """A `Transaction` on a connection that has the file's write lock, or only reads."""

    def __init__(self, connection: Connection, now: float) -> None:
        self._driver: Any = connection.connection.driver_connection
        self._now = now
        self._refusal: str | None = None

    def add(self, statement: str, **values: object) -> Reply:
        values["now"] = self._now
        values["refusal"] = self._refusal
        rows = []
        try:
            for part in _spell_for_sqlite(statement):
                rows += self._driver.execute(part, values).fetchall()
        except sqlite3.Error as error:
            raise DBAPIError.instance(None, None, error, sqlite3.Error) from error
        return lambda: rows

    def lock(self, statement: str, **values: object) -> None:
        self.add(statement, **values)

    def refuse(self, reason: str, **values: object) -> Callable[[], str | None]:
        ((self._refusal,),) = self.add(f"SELECT {reason}", **values)()
        return lambda: self._refusal

    def read_clock(self) -> Callable[[], float]:
        return lambda: self._now

    def check_deadline(self) -> None:
        """Do nothing. A caller uses SQLite from its own thread, so it is still waiting."""


def late_request_error() -> CoordinationUnavailable:
    """Return the error for a transaction that was rolled back because its caller had given up."""
    return CoordinationUnavailable(
        "COORD-006",
        "the coordination store is unavailable: the request ended after its deadline.",
        fix="check the server, or raise [sending].deadline",
    )


@cache
def _spell_for_sqlite(statement: str) -> list[str]:
    for pattern, spelling in _SQLITE_SPELLINGS.items():
        statement = re.sub(pattern, spelling, statement)
    return statement.split(PART_SEPARATOR)
