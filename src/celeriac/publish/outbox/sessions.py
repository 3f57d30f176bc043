"""Makes sends wait for the commit of a SQLAlchemy session, which has a hook that follows it."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from celery import Celery
from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from celeriac.internals.python import run_all
from celeriac.internals.sqlalchemy import (
    await_only,
    count_commit_listeners,
    existing_connection_of_transaction,
    has_foreign_savepoint,
    is_autocommit,
)
from celeriac.message import TaskMessage
from celeriac.publish.joining import note_uncommitted
from celeriac.publish.outbox.committing import PendingSend, insure, to_hook
from celeriac.publish.outbox.destination import OutboxForbidden
from celeriac.publish.outbox.relay import get_relay
from celeriac.publish.outbox.transactions import (
    SqlAlchemySessionTransaction,
    describe_connection,
    execute_on_connection,
)
from celeriac.system.threads import run_in_thread

#: The key of a session's `_Hooks` in its `info`.
_HOOKS = "celeriac.hooks"
#: PostgreSQL's state for a statement in a transaction that can only be rolled back.
_IN_FAILED_TRANSACTION = "25P02"


@dataclass
class _Hooks:
    """What will run after the commit of a session.

    Attributes:
        entries: Each action, and the innermost transaction or savepoint whose rollback discards it.
        are_first: Whether the application has no hooks of its own.
    """

    is_async: bool
    entries: list[tuple[Callable[[], object], SessionTransaction]] = field(default_factory=list)
    are_first: bool = False
    is_listening: bool = False
    is_committed: bool = False

    @property
    def sends(self) -> list[PendingSend]:
        return [action for action, _ in self.entries if isinstance(action, PendingSend)]


class HookedSession(SqlAlchemySessionTransaction):
    """A session's transaction. It writes rows at once, like a connection, if the session would not see it end."""

    @property
    def has_hook(self) -> bool:
        """Whether the session will see the commit or the rollback of a send that is made now."""
        bind = self.find_bind()
        if isinstance(bind, Connection) or self.source.twophase:
            return False
        connection = self._find_connection()
        if connection is None:
            return True
        return not (is_autocommit(connection) or has_foreign_savepoint(self._innermost(), connection))

    def _innermost(self) -> SessionTransaction:
        session = self.source
        return session.get_nested_transaction() or session.get_transaction() or session.begin()

    def _find_connection(self) -> Connection | None:
        """Return the session's connection. An async session that has none cannot connect here."""
        bind = self.find_bind()
        if not bind.dialect.is_async:
            return self.connect()
        self._innermost()
        root = self.source.get_transaction()
        assert root is not None
        return existing_connection_of_transaction(root, bind)

    def store_messages(self, app: Celery, messages: Sequence[TaskMessage]) -> None:
        """Send messages when the session commits."""
        if not self.has_hook:
            super().store_messages(app, messages)
            return
        is_async = self.find_bind().dialect.is_async
        hooks = self.source.info.setdefault(_HOOKS, _Hooks(is_async))
        action = to_hook(app, messages)
        if isinstance(action, PendingSend):
            get_relay(app)  # The plan must have an outbox.
        if (connection := self._find_connection()) is not None:
            if isinstance(action, PendingSend) and not is_async:
                _require_outbox(app, connection)
            _insure_at_commit(connection, hooks)
        hooks.entries.append((action, self._innermost()))
        root = self.source.get_transaction()
        if not is_async and root is not None:
            note_uncommitted(messages, root)


def _require_outbox(app: Celery, connection: Connection) -> None:
    """Raise `SendingError` if the outbox has not been set up. A role without privileges only loses its insurance."""
    with suppress(OutboxForbidden):
        get_relay(app).destination.find_table_for_connection(describe_connection(connection))


def _insure_at_commit(connection: Connection, hooks: _Hooks) -> None:
    # Unlike the session's event, the connection's follows the last flush, whose listeners may send calls too.
    if not hooks.is_listening:
        hooks.is_listening = True
        event.listen(connection, "commit", partial(_insure, hooks))


def _insure(hooks: _Hooks, connection: Connection) -> None:
    if is_autocommit(connection):
        return
    actions: list[object] = [action for action, _ in hooks.entries]
    if not hooks.are_first:
        actions.insert(0, "the application's hooks")
    for app in {send.app for send in hooks.sends}:
        error = insure(
            app, actions, describe_connection(connection), partial(execute_on_connection, connection)
        )
        if _state_of(error) == _IN_FAILED_TRANSACTION:
            hooks.entries.clear()  # The COMMIT becomes a rollback, which SQLAlchemy does not notice.


def _state_of(error: Exception | None) -> object:
    driver_error = getattr(error, "orig", None)
    return getattr(driver_error, "sqlstate", None) or getattr(driver_error, "pgcode", None)


@event.listens_for(Session, "before_commit")
def _prepare_commit(session: Session) -> None:
    hooks: _Hooks | None = session.info.get(_HOOKS)
    if hooks is None or session.in_nested_transaction() or not hooks.sends:
        return
    hooks.are_first = count_commit_listeners(session) == 1
    if hooks.is_async:
        connection = HookedSession(session).connect()
        for app in {send.app for send in hooks.sends}:
            _require_outbox(app, connection)
        _insure_at_commit(connection, hooks)


# This precedes the application's listeners, one of which may fail.
@event.listens_for(Session, "after_commit", insert=True)
def _note_commit(session: Session) -> None:
    hooks: _Hooks | None = session.info.get(_HOOKS)
    if hooks is None:
        return
    savepoint = session.get_nested_transaction()
    if savepoint is None:
        hooks.is_committed = True
        return
    enclosing: Any = savepoint.parent
    while enclosing.parent is not None and not enclosing.nested:
        enclosing = enclosing.parent
    hooks.entries = [(action, enclosing if scope is savepoint else scope) for action, scope in hooks.entries]


@event.listens_for(Session, "after_transaction_end")
def _run_hooks(session: Session, transaction: SessionTransaction) -> None:
    hooks: _Hooks | None = session.info.get(_HOOKS)
    if hooks is None:
        return
    if transaction.parent is not None:
        if transaction.nested:
            hooks.entries = [(action, scope) for action, scope in hooks.entries if scope is not transaction]
        return
    del session.info[_HOOKS]
    run = partial(run_all, [action for action, _ in hooks.entries])
    if not hooks.is_committed:
        for send in hooks.sends:
            send.abandon()
    elif hooks.is_async:
        await_only(run_in_thread(run))
    else:
        run()
