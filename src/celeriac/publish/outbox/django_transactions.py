"""Makes sends wait for Django's open transactions, and insures them in the last of those to commit."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from celery import Celery
lazy from django.db import connections

from celeriac.internals.django import (
    call_after_commits,
    connections_in_transaction,
    mark_as_uncommitted,
    uncommitted_schedules,
)
from celeriac.lazy_names import loaded_names
from celeriac.message import TaskMessage
from celeriac.plan.postgres import parse_url
from celeriac.publish.fallback import belongs_to_transaction
from celeriac.publish.outbox.committing import PendingSend, insure, to_hook
from celeriac.publish.outbox.databases import DJANGO
from celeriac.publish.outbox.destination import CallerConnection
from celeriac.publish.outbox.table import KINDS
from celeriac.publish.outbox.transactions import execute_on_cursor
from celeriac.runtime import runtime_of

__dir__ = loaded_names(globals())

#: What is known about each database, by its alias and its address.
_lookups: dict[tuple[str, ...], dict[Any, Any]] = {}


class OpenTransactions:
    """An `OutboxMessageStore` for the caller's open transactions. Without any, a send counts as committed.

    Args:
        find_followed: Returns the connections for whose commits a send waits.
    """

    is_open = True
    has_hook = True

    def __init__(self, find_followed: Callable[[], Sequence[Any]] = connections_in_transaction) -> None:
        self._find_followed = find_followed

    @property
    def schedules(self) -> Mapping[str, Any]:
        """The state that each stored schedule which the transactions have changed will have, by name."""
        return uncommitted_schedules()

    def note_schedule(self, name: str, state: object) -> None:
        """Record the state that a stored schedule will have after the commit."""
        mark_as_uncommitted(self._find_followed(), schedules={name: state})

    def store_messages(self, app: Celery, messages: Sequence[TaskMessage]) -> bool:
        """Hold messages until the transactions commit, or return False if they must be published immediately."""
        if not self.is_open or not all(belongs_to_transaction(app, message) for message in messages):
            return False
        in_transaction = self._find_followed()
        if task_ids := {message.id for message in messages if message.is_task}:
            mark_as_uncommitted(in_transaction, task_ids)
        runtime = runtime_of(app)
        # The outbox of a test follows the atomic blocks of one database.
        is_followed = len(in_transaction) <= 1 and all(each.in_atomic_block for each in in_transaction)
        if runtime.simulated_worker is not None and runtime.plan.outbox_url and is_followed:
            connection = in_transaction[0] if in_transaction else connections["default"]
            runtime.simulated_worker.hold_until_commit(connection, messages)
        elif in_transaction:
            call_after_commits(in_transaction, to_hook(app, messages), _insuring)
        else:
            to_hook(app, messages)()
        return True


@contextmanager
def _insuring(connection: Any, hooks: Sequence[object]) -> Iterator[None]:
    sends = [hook for hook in hooks if isinstance(hook, PendingSend)]
    try:
        for app in {send.app for send in sends}:
            if _can_insure(connection, app):
                _insure(connection, app, hooks)
        yield
    except BaseException:
        for send in sends:
            send.abandon()
        raise


def _can_insure(connection: Any, app: Celery) -> bool:
    """Return whether a connection may reach the app's outbox, and whether using that cannot harm the site."""
    runtime = runtime_of(app)
    url = runtime.plan.outbox_url
    if url is None or runtime.simulated_worker is not None or connection.vendor not in KINDS:
        return False
    if url.startswith(DJANGO) and connection.alias != (parse_url(url).django_alias or "default"):
        return False
    if connection.vendor != "sqlite":
        return True
    if connection.is_in_memory_db():
        return False
    # In this mode, a transaction that has read fails at once if it meets another writer, such as a row's deletion.
    mode = connection.settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED"
    return mode.upper() != "DEFERRED" or runtime.plan.sending.outbox is not None


def _insure(connection: Any, app: Celery, hooks: Sequence[object]) -> None:
    address = tuple(str(connection.settings_dict.get(key)) for key in ("HOST", "PORT", "NAME"))

    def execute(statement: str, values: Mapping[str, object]) -> Sequence[Sequence[Any]]:
        with connection.cursor() as cursor:
            return execute_on_cursor(cursor, statement, values)

    caller = CallerConnection(
        connection.vendor,
        connection.alias,
        f'settings.DATABASES["{connection.alias}"]',
        partial(_fetch_row, connection),
        _lookups.setdefault((connection.alias, *address), {}),
    )
    insure(app, hooks, caller, execute)


def _fetch_row(connection: Any, query: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()
