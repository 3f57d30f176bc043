"""Detects open database transactions, whose rollback would undo work that a checkpoint has recorded as done."""

import inspect
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, lru_cache, partial
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any
from weakref import WeakKeyDictionary

lazy from sqlalchemy import Connection, Engine, event
lazy from sqlalchemy.orm import Session

from celeriac.lazy_names import loaded_names
from celeriac.publish.fallback import CURRENT_OUTBOX_BLOCK
from celeriac.steps.runs.scopes import SCOPE, Mode, Scope
from celeriac.system.imports import when_imported
lazy from celeriac.connections.sql import is_own_connection
lazy from celeriac.internals.sqlalchemy import is_autocommit

__dir__ = loaded_names(globals())

#: Each returns whether the caller is inside a database transaction. Frameworks add their own.
TRANSACTION_CHECKS: list[Callable[[], bool]] = [lambda: CURRENT_OUTBOX_BLOCK.get() is not None]

_WRITE = re.compile(
    r"\s*(?:(?:--[^\n]*\n|/\*.*?\*/)\s*)*(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CREATE|ALTER|DROP"
    r"|WITH\b.*[()]\s*(?:INSERT|UPDATE|DELETE|MERGE))\b",
    re.IGNORECASE | re.DOTALL,
)

#: The packages whose connections show whether they are in a transaction.
_DRIVERS = frozenset({"sqlite3", "aiosqlite", "psycopg", "psycopg2", "asyncpg"})
#: The statuses of libpq for an idle connection in a transaction.
_IN_TRANSACTION, _IN_FAILED_TRANSACTION = 2, 3
_HAS_WRITTEN = "SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL"


async def has_uncommitted_connection(mode: Mode, body: object) -> bool:
    """Return whether a function has been handed a driver's connection or cursor with uncommitted changes."""
    for value in _values_handed_to(body):
        kind: type = type(value)
        if (driver := _driver_of(kind)) is not None:
            # A closed connection raises, and has no transaction. So does an object that is no connection.
            with suppress(Exception):
                if await _is_uncommitted(mode, driver, getattr(value, "connection", value)):
                    return True
    return False


def _values_handed_to(function: object) -> Iterator[object]:
    """Yield a function's bound arguments, its `self` and the variables of its closure."""
    if type(function) is partial:
        yield from (*function.args, *function.keywords.values())
        yield from _values_handed_to(function.func)
    elif type(function) is MethodType or type(function) is BuiltinMethodType:
        yield function.__self__
    elif type(function) is FunctionType:
        yield from _values_handed_to(vars(function).get("__wrapped__"))
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents


@lru_cache(maxsize=1024)
def _driver_of(kind: type) -> str | None:
    packages = (str(base.__module__).partition(".")[0] for base in kind.__mro__)
    return next((package for package in packages if package in _DRIVERS), None)


async def _is_uncommitted(mode: Mode, driver: str, connection: Any) -> bool:
    if driver == "asyncpg":
        return bool(connection.is_in_transaction())
    if driver in ("sqlite3", "aiosqlite"):
        # With `autocommit=False`, every commit begins the next transaction.
        return bool(connection.in_transaction) and getattr(connection, "autocommit", None) is not False
    status = connection.info.transaction_status
    if status != _IN_TRANSACTION:
        return bool(status == _IN_FAILED_TRANSACTION)
    # psycopg begins a transaction at the first query, so one that has only read does not count.
    cursor = connection.cursor()
    try:
        if not inspect.iscoroutinefunction(cursor.execute):
            await mode.request(partial(cursor.execute, _HAS_WRITTEN))
        elif mode.is_async:
            await cursor.execute(_HAS_WRITTEN)
    except (
        Exception
    ):  # The server lacks the function, or the connection is lost. Either ends the transaction.
        return True
    return bool(cursor.rowcount)


class SqlAlchemyWork:
    """The sessions that one run has used, and the transactions in which it has written.

    SQLAlchemy begins a transaction at the first query, so one that has only read does not count.
    """

    def __init__(self) -> None:
        self._users: WeakKeyDictionary[object, Scope | None] = WeakKeyDictionary()
        self._lock = threading.Lock()

    def add(self, session_or_transaction: object) -> None:
        """Record that the current scope has used it."""
        with self._lock:
            self._users[session_or_transaction] = SCOPE.get()

    def has_uncommitted_changes(self, own: Callable[[], list[Scope]]) -> bool:
        """Return whether there are any, apart from those of steps that are running beside the `own` scopes."""
        if not self._users:
            return False
        with self._lock:
            users = list(self._users.items())
        scopes = own()
        return any(
            _has_changes(used) for used, scope in users if scope is None or scope.has_ended or scope in scopes
        )


def _has_changes(used: Any) -> bool:
    if not hasattr(used, "dirty"):
        return bool(used.is_active)
    return bool(used.new or used.deleted or any(map(used.is_modified, used.dirty)))


#: The work of the current run, from its first step on.
_WORK: ContextVar[SqlAlchemyWork | None] = ContextVar("celeriac-sqlalchemy-work", default=None)


def watch_sqlalchemy(work: SqlAlchemyWork) -> None:
    """Report the caller's use of SQLAlchemy to `work` from now on."""
    if _WORK.get() is not work:
        _WORK.set(work)
    _listen_once_imported()


def stop_watching_sqlalchemy() -> None:
    """Forget the work of a run that has ended."""
    _WORK.set(None)


@cache
def _listen_once_imported() -> None:
    when_imported("sqlalchemy", lambda _: _listen_to_engines())
    when_imported("sqlalchemy.orm", lambda _: _listen_to_sessions())


def _listen_to_engines() -> None:
    @event.listens_for(Engine, "after_cursor_execute")
    def note_write(connection: Connection, _: object, statement: str, *__: object) -> None:
        work = _WORK.get()
        # Another coroutine of the task may be writing a checkpoint.
        if work is None or is_own_connection(connection):
            return
        if _WRITE.match(statement) and not _commits_at_once(connection):
            work.add(connection.get_transaction())


def _commits_at_once(connection: Any) -> bool:
    if connection.get_transaction() is None:
        return True
    if connection.dialect.name in ("sqlite", "postgresql"):
        return is_autocommit(connection)
    return bool(connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT")


def _listen_to_sessions() -> None:
    def note_session(session: Session, *_: object) -> None:
        if (work := _WORK.get()) is not None:
            work.add(session)

    event.listen(Session, "after_attach", note_session)
    event.listen(Session, "after_transaction_create", note_session)
    event.listen(Session, "do_orm_execute", lambda state: note_session(state.session))
