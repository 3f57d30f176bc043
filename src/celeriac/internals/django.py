"""Django's open transactions. Only a private attribute tells those of the application from that of a `TestCase`."""

from bisect import bisect_left
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

lazy from django.conf import settings
lazy from django.db import Error, connections

from celeriac.internals.python import cached_property
from celeriac.lazy_names import loaded_names

__dir__ = loaded_names(globals())

#: libpq's statuses of a connection whose transaction is open.
_IN_TRANSACTION = 2
_IN_FAILED_TRANSACTION = 3


def aliases_in_transaction() -> list[str]:
    """Return the databases on which this thread has a transaction open. That of a `TestCase` does not count."""
    return [
        connection.alias
        for connection in _open_connections()
        if not all(map(_is_of_test, connection.atomic_blocks)) or _has_manual_changes(connection)
    ]


def is_committed_manually(alias: str) -> bool:
    """Return whether the application has turned autocommit off. Django then runs no hook at a commit."""
    connection = connections[alias]
    return not (connection.commit_on_exit if connection.in_atomic_block else connection.autocommit)


def _has_manual_changes(connection: Any) -> bool:
    """Return whether a transaction without an atomic block has written. One that has only read may never commit."""
    driver = connection.connection
    if driver is None or connection.autocommit or connection.in_atomic_block:
        return False
    if connection.vendor == "sqlite":
        return bool(driver.in_transaction)
    if connection.vendor != "postgresql" or driver.info.transaction_status != _IN_TRANSACTION:
        return False
    return _select(connection, "txid_current_if_assigned()") is not None


def _select(connection: Any, expression: str) -> object:
    """Evaluate an expression through the driver, so that Django neither counts nor refuses the query."""
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute(f"SELECT {expression}")
        return cursor.fetchone()[0]


def is_in_test_transaction() -> bool:
    """Return whether a `TestCase` has opened a transaction, which never commits."""
    return any(_is_of_test(block) for connection in _open_connections() for block in connection.atomic_blocks)


def call_after_commits(
    aliases: Sequence[str], function: Callable[[], object], *, is_first: bool = False
) -> None:
    """Call a function after the last of these transactions has committed, unless any of them rolls back.

    Args:
        is_first: Whether to call it before the application's hooks. Django skips all hooks after one that fails.
    """
    uncommitted = set(aliases)

    def record_commit(alias: str, transaction: _PostgresTransaction | None) -> None:
        if transaction is not None and transaction.has_aborted:
            return
        uncommitted.discard(alias)
        if not uncommitted:
            function()

    for alias in aliases:
        connection = connections[alias]
        transaction = None
        if connection.vendor == "postgresql" and connection.in_atomic_block and connection.connection:
            if connection.connection.info.transaction_status == _IN_FAILED_TRANSACTION:
                return  # Only a rollback can follow, at least to a savepoint from before this call.
            transaction = _PostgresTransaction.open_on(connection)
        hook = partial(record_commit, alias, transaction)
        # `captureOnCommitCallbacks` finds the hooks of its block by their position.
        if is_first and not is_in_test_transaction():
            _put_first(connection, hook)
        else:
            connection.on_commit(hook)


class _PostgresTransaction:
    """Tells whether a COMMIT became a rollback, as it does after a caught SQL error. Django runs its hooks anyway."""

    def __init__(self, connection: Any) -> None:
        self._alias = connection.alias
        # Django replaces this list when a transaction ends.
        self._hooks = connection.run_on_commit
        # A replica assigns no ids, and has no changes to lose.
        self._id = _select(connection, "CASE WHEN NOT pg_is_in_recovery() THEN txid_current() END")

    @classmethod
    def open_on(cls, connection: Any) -> _PostgresTransaction:
        """Return a connection's open transaction. All its calls share one, so that they need two queries in all."""
        latest = _latest_transactions.get(connection)
        if latest is None or latest._hooks is not connection.run_on_commit:
            latest = _latest_transactions[connection] = cls(connection)
        return latest

    @cached_property
    def has_aborted(self) -> bool:
        """Whether the server has recorded a rollback. If it cannot be asked, its reply to the COMMIT counts."""
        connection = connections[self._alias]
        if self._id is not None:
            with suppress(Error):
                connection.ensure_connection()  # An earlier hook may have closed it.
                return _select(connection, f"txid_status({self._id})") == "aborted"
        return False


_latest_transactions: WeakKeyDictionary[object, _PostgresTransaction] = WeakKeyDictionary()


@dataclass
class _FirstHook:
    """A hook that precedes the application's. Its failure is raised later, so that Django does not skip those."""

    function: Callable[[], object]
    #: The hooks of one transaction share this list.
    failures: list[Exception]

    def __call__(self) -> None:
        if self.failures:
            return
        try:
            self.function()
        except Exception as error:
            self.failures.append(error)

    def raise_failure(self) -> None:
        if self.failures:
            raise self.failures[0]


@dataclass
class _EarlierSavepoints:
    """The savepoints whose rollback discards a hook. Django's own set lacks those from `transaction.savepoint()`."""

    last_number: int

    def __contains__(self, savepoint_id: str) -> bool:
        return int(savepoint_id.rpartition("_x")[2]) <= self.last_number


def _put_first(connection: Any, function: Callable[[], object]) -> None:
    hooks = connection.run_on_commit
    position = bisect_left(hooks, True, key=lambda hook: not isinstance(hook[1], _FirstHook))
    first = _FirstHook(function, hooks[0][1].failures if position else [])
    hooks.insert(position, (_EarlierSavepoints(connection.savepoint_state), first, False))
    connection.on_commit(first.raise_failure)


@dataclass
class _Uncommitted:
    """A callback that only holds data. Django discards it when its transaction or its savepoint ends."""

    task_ids: Collection[str]
    #: The state that each changed schedule will have, by name.
    schedules: Mapping[str, Any]
    #: The sender's outermost atomic block. Inside a `TestCase`, the callback outlasts it.
    block: object

    def __call__(self) -> None:
        """Do nothing."""


def mark_as_uncommitted(task_ids: Collection[str] = (), schedules: Mapping[str, Any] = frozendict()) -> None:
    """Record that these calls and schedules are waiting for the end of this thread's open transactions."""
    for alias in aliases_in_transaction():
        connection = connections[alias]
        outermost = next((block for block in connection.atomic_blocks if not _is_of_test(block)), None)
        # Django accepts hooks only in an atomic block.
        if outermost is not None:
            connection.on_commit(_Uncommitted(task_ids, schedules, outermost))


def uncommitted_task_ids() -> set[str]:
    """Return the ids of the calls that are waiting for this thread's open transactions."""
    return {task_id for marked in _find_uncommitted() for task_id in marked.task_ids}


def uncommitted_schedules() -> dict[str, Any]:
    """Return the latest state of each schedule that this thread's open transactions have changed."""
    return {name: state for marked in _find_uncommitted() for name, state in marked.schedules.items()}


def _find_uncommitted() -> list[_Uncommitted]:
    return [
        callback
        for connection in _open_connections()
        for _, callback, _ in connection.run_on_commit
        if isinstance(callback, _Uncommitted) and callback.block in connection.atomic_blocks
    ]


def _open_connections() -> list[Any]:
    return list(connections.all(initialized_only=True)) if settings.configured else []


def _is_of_test(block: object) -> bool:
    return bool(getattr(block, "_from_testcase", False))
