"""Holds the calls that are sent in Django's open transactions, without an `outbox()` block.

They are written to the outbox if that is in the only open transaction. Otherwise they wait in memory for the last
commit, because a row could be committed although another transaction rolls back.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from celery import Celery
from django.db import OperationalError

from celeriac.internals.django import aliases_in_transaction, call_after_commits, mark_as_uncommitted
from celeriac.message import TaskMessage
from celeriac.publish.joining import using_block
from celeriac.publish.outbox.context_manager import TransactionMessageStore, belongs_in_outbox
from celeriac.publish.outbox.transactions import DjangoTransaction, find_django_outbox
from celeriac.runtime import runtime_of


class _OpenTransactions:
    """An `OutboxMessageStore` for whichever transactions the sending thread has open."""

    is_open = True

    def __init__(self) -> None:
        self.schedules: dict[str, Any] = {}

    def store_messages(self, app: Celery, messages: Sequence[TaskMessage]) -> bool:
        """Hold messages until the transactions commit, or return False if they must be published immediately."""
        aliases = aliases_in_transaction()
        if not aliases or not all(belongs_in_outbox(app, message) for message in messages):
            return False
        outbox_alias = find_django_outbox(app, aliases)
        if aliases == [outbox_alias]:
            try:
                return _store(app, aliases[0], messages)
            except OperationalError as error:
                # SQLite does not let a transaction that has only read wait for another writer.
                if not str(getattr(error.__cause__, "sqlite_errorname", "")).startswith("SQLITE_BUSY"):
                    raise
        call_after_commits(aliases, partial(_send_committed, app, outbox_alias, list(messages)))
        mark_as_uncommitted({message.id for message in messages if message.is_task})
        return True


OPEN_TRANSACTIONS = _OpenTransactions()


def _store(app: Celery, alias: str, messages: Sequence[TaskMessage]) -> bool:
    return TransactionMessageStore(DjangoTransaction(alias)).store_messages(app, messages)


def _send_committed(app: Celery, outbox_alias: str | None, messages: list[TaskMessage]) -> None:
    if outbox_alias is None or not _store(app, outbox_alias, messages):
        with using_block(None), app.producer_or_acquire() as publisher:
            publisher.send_committed(messages)
    if (simulated := runtime_of(app).simulated_worker) is not None:
        simulated.on_release()
