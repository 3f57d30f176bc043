"""The context manager that redirects tasks into the caller's transaction."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from celeriac.publish.batching import EncodedMessage
from celeriac.publish.outage import KEEPER, is_new_task
from celeriac.publish.outbox.relay import get_relay
from celeriac.publish.outbox.transactions import Transaction, transaction_of

#: The broker of inline tests. Their tasks run immediately, so they cannot wait for a commit.
_INLINE_BROKER = "celeriac-inline:"


@contextmanager
def outbox(database: Any = "default") -> Iterator[None]:
    """Publish the tasks sent in this block when the database transaction commits, or never if it rolls back.

    `delay()` returns a result as usual. Do not wait for it before the commit.

    Args:
        database: A SQLAlchemy `Session`, `scoped_session` or `Connection`, the async variant of one of these, a
            psycopg `Connection`, or the alias of a Django database.

    Raises:
        SendingError: If there is no transaction, the plan has no outbox, its table is missing, or it is in
            another database. Most of these are raised by the call that sends a task. With an async driver they are
            raised by the next statement or the commit.
    """
    block = _OutboxBlock(transaction_of(database))
    token = KEEPER.set(block)
    try:
        yield
    finally:
        block.is_open = False
        KEEPER.reset(token)


class _OutboxBlock:
    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        # A coroutine that was started in the block inherits its context and can outlive it.
        self.is_open = True

    def store_messages(self, app: Any, messages: Sequence[EncodedMessage]) -> bool:
        """Write messages in the transaction, or return False if they must be published immediately."""
        if not self.is_open or not all(_belongs_in_outbox(app, message) for message in messages):
            return False
        if str(app.conf.broker_url).startswith(_INLINE_BROKER):
            return False
        self._transaction.write(messages, get_relay(app))
        return True


def _belongs_in_outbox(app: Any, message: EncodedMessage) -> bool:
    # Retries and replacements end the running task with an exception, which rolls its transaction back.
    # Control commands are excluded because the caller is waiting for their replies.
    if message.is_task:
        return is_new_task(message) and not message.headers.get("replaced_task_nesting")
    return bool(message.exchange == app.conf.event_exchange)
