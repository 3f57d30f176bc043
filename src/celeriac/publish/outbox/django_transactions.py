"""Holds the calls that are sent in Django's open transactions, without an `outbox()` block.

They are written to the outbox if that is in the only open transaction. Otherwise they wait in memory for the last
commit, because a row could be committed although another transaction rolls back.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from celery import Celery
from django.db import OperationalError, transaction

from celeriac.errors import SendingError
from celeriac.internals.django import (
    aliases_in_transaction,
    call_after_commits,
    is_committed_manually,
    mark_as_uncommitted,
    uncommitted_schedules,
)
from celeriac.message import TaskMessage
from celeriac.publish.fallback import SCHEDULE_CHANGE
from celeriac.publish.joining import using_block
from celeriac.publish.outbox.context_manager import TransactionMessageStore, belongs_in_outbox
from celeriac.publish.outbox.transactions import DjangoTransaction, find_django_outbox
from celeriac.runtime import runtime_of


class _OpenTransactions:
    """An `OutboxMessageStore` for whichever transactions the sending thread has open."""

    is_open = True

    @property
    def schedules(self) -> Mapping[str, Any]:
        return uncommitted_schedules()

    def note_schedule(self, name: str, state: object) -> None:
        mark_as_uncommitted(schedules={name: state})

    def store_messages(self, app: Celery, messages: Sequence[TaskMessage]) -> bool:
        """Hold messages until the transactions commit, or return False if they must be published immediately."""
        aliases = aliases_in_transaction()
        if not aliases or not all(belongs_in_outbox(app, message) for message in messages):
            return False
        outbox_alias = find_django_outbox(app, aliases)
        if manual := list(filter(is_committed_manually, aliases)):
            if aliases != [outbox_alias]:
                raise _manual_transaction_error(manual[0])
            with transaction.atomic(manual[0]):  # Django accepts hooks only in an atomic block.
                return _store(app, manual[0], messages)
        if aliases == [outbox_alias]:
            try:
                return _store(app, aliases[0], messages)
            except OperationalError as error:
                # SQLite does not let a transaction that has only read wait for another writer.
                if not str(getattr(error.__cause__, "sqlite_errorname", "")).startswith("SQLITE_BUSY"):
                    raise
        call_after_commits(
            aliases, partial(_send_committed, app, outbox_alias, list(messages)), is_first=True
        )
        mark_as_uncommitted({message.id for message in messages if message.is_task})
        return True


OPEN_TRANSACTIONS = _OpenTransactions()


def _manual_transaction_error(alias: str) -> SendingError:
    return SendingError(
        "SEND-900",
        "this call cannot wait for the open transaction. With autocommit off, that needs the outbox's table in the "
        "same database, and no transaction on another.",
        at=f'settings.DATABASES["{alias}"]',
        fix="send it after transaction.commit(), or at once with apply_async(on_commit=False), or run "
        "`manage.py migrate` if the table is missing",
    ).ending_with("Nothing was sent.")


def _store(app: Celery, alias: str, messages: Sequence[TaskMessage]) -> bool:
    return TransactionMessageStore(DjangoTransaction(alias)).store_messages(app, messages)


def _send_committed(app: Celery, outbox_alias: str | None, messages: list[TaskMessage]) -> None:
    if outbox_alias is None or not _store(app, outbox_alias, messages):
        with using_block(None):
            _send_without_outbox(app, messages)
    if (simulated := runtime_of(app).simulated_worker) is not None:
        simulated.on_release()


def _send_without_outbox(app: Celery, messages: list[TaskMessage]) -> None:
    apply_change = runtime_of(app).change_schedule
    if apply_change is not None and messages[0].content_type == SCHEDULE_CHANGE:
        apply_change(app, messages[0].body)
        return
    with app.producer_or_acquire() as publisher:
        publisher.send_committed(messages)
