"""Advances an `ordered` key when the call that has its turn has ended. No timeout does that.

A run that succeeds gives up its permit. Any other keeps it as a reservation, until `finish` reports the call's end
here. A reservation can also outlive its call, if a worker dies between the acknowledgement and the release, or if the
broker discards the repeated send of a call that has run. The sweeper then finds the end in the result backend, or in
the note that is kept here for a call without such a result.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from functools import partial

from celery import states

from celeriac.coordination import ABSENT
from celeriac.coordination.permits import Permit, PermitHolder, are_of_one_call, task_id_of_ticket
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.messages import has_own_ticket, permit_ticket_of_task_id, ticket_of
from celeriac.flow.ordered.ordering import DelayedTurns, LetterHolds
from celeriac.flow.permits.dispatcher import PermitDispatcher
from celeriac.flow.permits.releases import PermitReleaser
from celeriac.flow.rules import TaskLimitResolver
from celeriac.message import TaskMessage
from celeriac.system.alive import lease_holder_may_be_alive

#: Longer than a limit can go without a sweep.
_KEEP_NOTES = timedelta(hours=2)


class OrderedCallEndings:
    """Ends the turns of ordered calls. Methods raise `CoordinationError` during an outage."""

    def __init__(
        self,
        context: FlowContext,
        rules: TaskLimitResolver,
        dispatcher: PermitDispatcher,
        releaser: PermitReleaser,
    ) -> None:
        self._context = context
        self._rules = rules
        self._dispatcher = dispatcher
        self._releaser = releaser

    def note_end(self, task_id: str) -> None:
        """Record the end of a call that leaves neither SUCCESS nor REVOKED in the result backend."""
        _note_end(self._context, task_id)

    def note_ignored(self, message: TaskMessage) -> None:
        """Record the end of a call that has raised `Ignore`. Its id may not have ended: a replacement inherits it.

        The sweeper knows the call only by its ticket, and a second copy of it can have another ticket.
        """
        for name in filter(None, (ticket_of(message), message.call)):
            self._context.store.compare_and_swap(_ignored_key(self._context, name), ABSENT, b"1", _KEEP_NOTES)

    def has_ended(self, task_id: str, name: str) -> bool:
        """Return whether the end of a call, or of another with its id, is recorded.

        Errors of the result backend propagate.

        Args:
            name: The call's name or its ticket.
        """
        keys = [_note_key(self._context, task_id), _ignored_key(self._context, name)]
        if any(note is not None for note in self._context.store.load_documents(keys)):
            return True
        return self._context.read_result_state(task_id) in (states.SUCCESS, states.REVOKED)

    def end_turn_of(self, message: TaskMessage) -> None:
        """Advance the key of a call that has ended, if the call has its turn."""
        self._context.lines.join([message.name])
        if limit := self._rules.ordered_limit_for(self._context.policy_for_task(message.name), message):
            self.end_turn(limit.name, ticket_of(message))

    def end_turn(self, limit: str, ticket: str) -> None:
        """Advance a key if `ticket` has its turn. A run that is being stopped keeps the key until it has stopped."""
        for holder in self._read_holders(limit):
            if holder.ticket == ticket and not self._release(limit, holder):
                self._releaser.retry_later(partial(self._release, limit, holder))

    def end_delayed_turns(self, task_ids: Sequence[str]) -> None:
        """Advance the keys of revoked calls whose messages stay at the broker until they are due."""
        for limit, ticket in DelayedTurns(self._context).find(task_ids):
            if not LetterHolds(self._context).is_holding(limit):
                self.end_turn(limit, ticket)

    def release_leftovers(self, limit: str) -> None:
        """Remove the overdue reservations of a key that no message will use."""
        holders = [holder for holder in self._read_holders(limit) if holder.is_overdue]
        while leftovers := [holder for holder in holders if self._is_leftover(limit, holder)]:
            if LetterHolds(self._context).is_holding(limit):
                return
            for holder in leftovers:
                self._release(limit, holder)
            # A repeated send can contain many calls of one key.
            holders = [holder for holder in self._read_holders(limit) if holder.state == "reserved"]

    def _is_leftover(self, limit: str, holder: PermitHolder) -> bool:
        if self._context.store.load_document(_discarded_key(self._context, holder.ticket)) is not None:
            return True
        task_id = task_id_of_ticket(holder.ticket)
        first = self._context.permits.first_parked_messages(limit, 1)
        if first and task_id_of_ticket(first[0].ticket) == task_id:
            # A crash has left a copy of the call, which is sent in its place.
            is_in_transit = self._is_in_transit(task_id)
            if is_in_transit is None:
                return are_of_one_call(holder.ticket, first[0].ticket)
            return not is_in_transit
        if not self.has_ended(task_id, holder.ticket):
            return False
        # Ids can be reused, so the end may be that of an earlier call, while this one has yet to start.
        is_in_transit = self._is_in_transit(task_id)
        if is_in_transit is None:
            return holder.state == "interrupted"
        return not is_in_transit

    def _is_in_transit(self, task_id: str) -> bool | None:
        search = self._context.search
        return None if search is None else search.is_task_in_transit(task_id)

    def _release(self, limit: str, holder: PermitHolder) -> bool:
        """Remove a holder, and publish the next call. Return False if its run has yet to stop."""
        if holder.state == "running":
            if not lease_holder_may_be_alive(holder.run):
                self._dispatcher.release_permits([Permit(limit, holder.ticket, holder.run)], timedelta())
            elif any(current.run == holder.run for current in self._read_holders(limit)):
                return False
        handoffs = self._context.permits.cancel_reservation(limit, holder.ticket, None)
        self._dispatcher.publish_released_tasks(handoffs)
        return True

    def _read_holders(self, limit: str) -> list[PermitHolder]:
        return self._context.permits.read_holders([limit])[limit]


def note_discarded_calls(context: FlowContext, messages: Sequence[TaskMessage]) -> None:
    """Record the end of the ordered calls among discarded dead letters, without creating the store.

    A worker that does not know a task lists no hold for its letter, although the call may still have its turn.
    """
    limited = [message for message in messages if message.key is not None]
    if not (limited and context.overrides.reader.get().may_have_permit_queues()):
        return
    context.lines.load()
    for message in limited:
        if not context.lines.is_ordered(message.name):
            continue
        _note_end(context, message.id)
        if has_own_ticket(message):
            # Unlike its task id, this identifies the call, so the sweeper need not search for another message.
            context.store.compare_and_swap(
                _discarded_key(context, ticket_of(message)), ABSENT, b"1", _KEEP_NOTES
            )


def _note_end(context: FlowContext, task_id: str) -> None:
    context.store.compare_and_swap(_note_key(context, task_id), ABSENT, b"1", _KEEP_NOTES)


def _note_key(context: FlowContext, task_id: str) -> str:
    ticket = permit_ticket_of_task_id(task_id)
    return context.names.document_key(f"ended:{short_sha256_digest(ticket)}")


def _ignored_key(context: FlowContext, name: str) -> str:
    return context.names.document_key(f"ended:ignored:{short_sha256_digest(name)}")


def _discarded_key(context: FlowContext, ticket: str) -> str:
    return context.names.document_key(f"ended:discarded:{short_sha256_digest(ticket)}")
