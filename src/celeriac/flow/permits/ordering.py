"""Keeps the later calls of an `ordered` key waiting while an earlier one is a dead letter.

The dead task keeps its reservation indefinitely, and its replay uses it. Workers cannot read dead letters, so each
such reservation is also listed in the store, where `deadletters.ordering` finds those that nothing will use. The list
is a permit queue without a limit, whose tickets are the entries.
"""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple

from celeriac.coordination.permits import NO_PLACE, UNLIMITED, ConcurrencyPermitRequest
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.messages import decode_stored_message
from celeriac.message import TaskMessage

_INDEFINITELY = timedelta(days=36_500)
#: Describing a key takes a request.
_MAX_KEYS_DESCRIBED = 200


class LetterHold(NamedTuple):
    """A dead letter for which a key is waiting. `task` is the digest of its ticket, and `subject` names the limit."""

    letter: str
    task: str
    subject: str


class HeldKey(NamedTuple):
    """A key whose calls are waiting for a dead letter: their number, and the message of the first."""

    letter: str
    waiting: int
    first: TaskMessage


class LetterHolds:
    """The keys of one plan that are waiting for dead letters. Methods raise `CoordinationError` during an outage."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context
        self._list = context.names.permit_queue_name("letters", "")

    def add(self, letter: str, applicant: ConcurrencyPermitRequest) -> None:
        """Keep a task's permit reserved until its dead letter is replayed or discarded."""
        subject = self._context.names.parse_permit_queue_name(applicant.limit)[1]
        entry = " ".join(LetterHold(letter, short_sha256_digest(applicant.ticket), subject))
        # The entry goes first, so that a crash cannot leave a reservation that nobody checks.
        for request in (ConcurrencyPermitRequest(self._list, UNLIMITED, entry, 0), applicant):
            self._context.permits.extend_reservation(request, _INDEFINITELY)

    def read(self) -> list[LetterHold]:
        """Return the list, without creating the store."""
        if not self._context.steering.reader.get().may_have_permit_queues():
            return []
        entries = self._context.permits.running_and_reserved_tickets(self._list)
        return [LetterHold(*entry.split(" ", 2)) for entry in entries]

    def keys_with_waiting_calls(self) -> list[HeldKey]:
        """Return the keys at which the most calls are waiting."""
        letters, permits = {self.limit_of(hold): hold.letter for hold in self.read()}, self._context.permits
        usages = permits.estimate_limit_usage(list(letters)) if letters else ()
        busiest = sorted((usage for usage in usages if usage.parked), key=lambda usage: -usage.parked)
        return [
            HeldKey(letters[usage.limit], usage.parked, decode_stored_message(first.message))
            for usage in busiest[:_MAX_KEYS_DESCRIBED]
            for first in permits.first_parked_messages(usage.limit, 1)
        ]

    def is_holding(self, limit: str) -> bool:
        """Return whether the key with this permit queue is waiting for a dead letter."""
        return any(self.limit_of(hold) == limit for hold in self.read())

    def limit_of(self, hold: LetterHold) -> str:
        """Return the name of the permit queue in which the key's calls are waiting."""
        return self._context.names.permit_queue_name("task", hold.subject)

    def reservation_of(self, hold: LetterHold) -> ConcurrencyPermitRequest | None:
        """Return the dead task's reservation or permit, if it still has one."""
        limit = self.limit_of(hold)
        for ticket in self._context.permits.running_and_reserved_tickets(limit):
            if short_sha256_digest(ticket) == hold.task:
                return ConcurrencyPermitRequest(limit, 1, ticket, NO_PLACE)
        return None

    def remove(self, hold: LetterHold) -> None:
        """Remove an entry from the list, and leave its reservation as it is."""
        self._context.permits.cancel_reservation(self._list, " ".join(hold), None)

    def copy_to(self, target: FlowContext) -> None:
        """Make the same keys wait in another store."""
        for hold in self.read():
            if (reservation := self.reservation_of(hold)) is not None:
                copies = LetterHolds(target)
                copies.add(hold.letter, reservation._replace(limit=copies.limit_of(hold)))
