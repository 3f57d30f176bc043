"""Django's open transactions. Only a private attribute tells those of the application from that of a `TestCase`."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

lazy from django.conf import settings
lazy from django.db import connections

from celeriac.lazy_names import loaded_names

__dir__ = loaded_names(globals())


def aliases_in_transaction() -> list[str]:
    """Return the databases on which this thread has an atomic block open. Those of a `TestCase` do not count."""
    return [
        connection.alias
        for connection in _open_connections()
        if not all(map(_is_of_test, connection.atomic_blocks))
    ]


def is_in_test_transaction() -> bool:
    """Return whether a `TestCase` has opened a transaction, which never commits."""
    return any(_is_of_test(block) for connection in _open_connections() for block in connection.atomic_blocks)


def call_after_commits(aliases: Sequence[str], function: Callable[[], object]) -> None:
    """Call a function after the last of these transactions has committed, unless any of them rolls back."""
    if len(aliases) == 1:
        connections[aliases[0]].on_commit(function)
        return
    uncommitted = set(aliases)

    def record_commit(alias: str) -> None:
        uncommitted.discard(alias)
        if not uncommitted:
            function()

    for alias in aliases:
        connections[alias].on_commit(partial(record_commit, alias))


@dataclass
class _Uncommitted:
    """A callback that only holds task ids. Django discards it when its transaction or its savepoint ends."""

    task_ids: Collection[str]
    #: The sender's outermost atomic block. Inside a `TestCase`, the callback outlasts it.
    block: object

    def __call__(self) -> None:
        """Do nothing."""


def mark_as_uncommitted(task_ids: Collection[str]) -> None:
    """Record that these calls will not be sent before this thread's open transactions have ended."""
    for alias in aliases_in_transaction():
        connection = connections[alias]
        outermost = next(block for block in connection.atomic_blocks if not _is_of_test(block))
        connection.on_commit(_Uncommitted(task_ids, outermost))


def uncommitted_task_ids() -> set[str]:
    """Return the ids of the calls that are waiting for this thread's open transactions."""
    return {
        task_id
        for connection in _open_connections()
        for _, callback, _ in connection.run_on_commit
        if isinstance(callback, _Uncommitted) and callback.block in connection.atomic_blocks
        for task_id in callback.task_ids
    }


def _open_connections() -> list[Any]:
    return list(connections.all(initialized_only=True)) if settings.configured else []


def _is_of_test(block: object) -> bool:
    return bool(getattr(block, "_from_testcase", False))
