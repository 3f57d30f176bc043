"""What `ordered` keys are waiting for: dead letters, delayed calls, and calls that have yet to reach a worker."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple

import msgspec

from celeriac.coordination import ABSENT
from celeriac.coordination.permits import (
    LOST_RUN_RESERVATION,
    NO_PLACE,
    UNLIMITED,
    ConcurrencyPermitRequest,
    PermitHolder,
    task_id_of_ticket,
)
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.messages import decode_stored_message, permit_ticket_of_task_id, ticket_of
from celeriac.flow.permits.lines import line_of_subject
from celeriac.message import TaskMessage
from celeriac.pending.store import WaitCause
from celeriac.redaction import shell_quote

_INDEFINITELY = timedelta(days=36_500)
#: Describing a key takes a request.
_MAX_KEYS_DESCRIBED = 200
#: Stalled keys are looked for among this many of the oldest calls of each entry and queue.
_MAX_CALLS_EXAMINED = 10_000


class LetterHold(NamedTuple):
    """A dead letter for which a key is waiting. `task` is the digest of its ticket, and `subject` names the limit."""

    letter: str
    task: str
    subject: str

    def is_for(self, message: TaskMessage) -> bool:
        """Return whether a message belongs to the dead call, and not to another with its task id."""
        return self.task == short_sha256_digest(ticket_of(message))


class KeyWait(NamedTuple):
    """The call that has the turn of an ordered key.

    Attributes:
        letter: The id of its dead letter.
        late_s: How long it has been overdue.
    """

    task_id: str
    cause: WaitCause
    letter: str | None = None
    late_s: float = 0.0

    def describe(self) -> str:
        """Return the phrase that follows "waiting for"."""
        states = {
            "running": "is running",
            "queued": "is waiting to start",
            "scheduled": "is waiting for a retry or for the end of a wait",
            "late": "is overdue, because the workers are busy or its message was lost",
            "letter": f"is dead letter {self.letter}",
        }
        return f"call {self.task_id}, which {states[self.cause]}"

    def advise(self) -> str:
        """Return what an operator can do about it."""
        first, skip = self.commands()
        if self.cause == "running":
            return first
        purpose = "see where it is" if self.letter is None else "fix the cause and replay it"
        return f"{purpose}: {first}; to continue without it, skip it: {skip}"

    def commands(self) -> tuple[str, str]:
        """Return the command that replays or explains the call, and the one that skips it."""
        task_id = shell_quote(self.task_id)
        skip = f"celeriac skip {task_id}"
        if self.letter is not None:
            return f"celeriac dead replay {shell_quote(self.letter)}", skip
        return f"celeriac why {task_id}", skip


class HeldKey(NamedTuple):
    """A key that is waiting for a dead letter or a delayed call, the number of its calls, and the first of them."""

    wait: KeyWait
    waiting: int
    first: TaskMessage


class LetterHolds:
    """The keys of one plan that are waiting for dead letters. Methods raise `CoordinationError` during an outage.

    The dead task keeps its reservation, and its replay uses it. Workers cannot read dead letters, so each such
    reservation is also listed in the store, where `deadletters.ordering` finds those that nothing will use. The list
    is a permit queue without a limit, whose tickets are the entries.
    """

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

    def rename(self, hold: LetterHold, letter: str) -> LetterHold:
        """Replace an entry with one that names another dead letter, and return that one."""
        renamed = hold._replace(letter=letter)
        entry = ConcurrencyPermitRequest(self._list, UNLIMITED, " ".join(renamed), 0)
        self._context.permits.extend_reservation(entry, _INDEFINITELY)
        self.remove(hold)
        return renamed

    def remove(self, hold: LetterHold) -> None:
        """Remove an entry from the list, and leave its reservation as it is."""
        self._context.permits.cancel_reservation(self._list, " ".join(hold), None)

    def copy_to(self, target: FlowContext) -> None:
        """Make the same keys wait in another store."""
        self._context.lines.copy_to(target.lines)
        for hold in self.read():
            if (reservation := self.reservation_of(hold)) is not None:
                copies = LetterHolds(target)
                copies.add(hold.letter, reservation._replace(limit=copies.limit_of(hold)))


class DelayedTurns:
    """Finds the key of a delayed call by its id, because RabbitMQ cannot show the message of a cancelled retry."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context

    def add(self, applicant: ConcurrencyPermitRequest, ttl: timedelta) -> None:
        """Keep a call's turn, which is overdue after `ttl`. Raises `CoordinationError` during an outage."""
        store = self._context.store
        key = self._key_of(task_id_of_ticket(applicant.ticket))
        found = store.load_document(key)
        value = msgspec.json.encode([applicant.limit, applicant.ticket])
        store.compare_and_swap(key, found.version if found else ABSENT, value, ttl)
        store.permits.extend_reservation(applicant, ttl)

    def find(self, task_ids: Sequence[str]) -> list[tuple[str, str]]:
        """Return the limit and the ticket of those tasks that are delayed, or recently were."""
        documents = self._context.store.load_documents(list(map(self._key_of, task_ids)))
        return [msgspec.json.decode(found.value, type=tuple[str, str]) for found in documents if found]

    def _key_of(self, task_id: str) -> str:
        return self._context.names.document_key(
            f"turn:{short_sha256_digest(permit_ticket_of_task_id(task_id))}"
        )


class OrderedKeys:
    """Reads the state of a plan's ordered keys. Methods raise `CoordinationError` during an outage."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context
        self._names = context.names
        self._holds = LetterHolds(context)

    def read_waits(self, limits: Sequence[str]) -> dict[str, KeyWait]:
        """Return what each of these permit queues is waiting for, omitting those that are free or not ordered."""
        self._context.lines.load()
        lines = self._context.lines.ordered_names()
        letters = {self._holds.limit_of(hold): hold.letter for hold in self._holds.read()}
        ordered = [limit for limit in limits if limit in letters or self._belongs_to(limit, lines)]
        return {
            limit: self._explain(holders[0], letters.get(limit))
            for limit, holders in self._context.permits.read_holders(ordered).items()
            if holders
        }

    def find_held_keys(self) -> list[HeldKey]:
        """Return the keys that are standing still and at which the most calls wait, without creating the store."""
        if not self._context.steering.reader.get().may_have_permit_queues():
            return []
        permits = self._context.permits
        waits = self.read_waits(self._limits_with_old_calls())
        held = [limit for limit, wait in waits.items() if wait.cause not in ("running", "queued")]
        usages = sorted(permits.estimate_limit_usage(held), key=lambda usage: -usage.parked)
        return [
            HeldKey(waits[usage.limit], usage.parked, decode_stored_message(first.message))
            for usage in usages[:_MAX_KEYS_DESCRIBED]
            for first in permits.first_parked_messages(usage.limit, 1)
        ]

    def _limits_with_old_calls(self) -> list[str]:
        permits = self._context.permits
        self._context.lines.load()
        lines = self._context.lines.ordered_names()
        limits = set(map(self._holds.limit_of, self._holds.read()))
        for label in permits.groups_with_parked_tasks():
            if label.startswith(self._names.prefix) and self._names.parse_group_label(label).family in lines:
                limits.update(permits.limits_of_parked_group(label, _MAX_CALLS_EXAMINED))
        return sorted(limits)

    def _belongs_to(self, limit: str, lines: set[str]) -> bool:
        kind, subject = self._names.parse_permit_queue_name(limit)
        if kind != "task" or not lines:
            return False
        if (line := line_of_subject(subject)) is not None:
            return line in lines
        for first in self._context.permits.first_parked_messages(limit, 1):
            with suppress(ValueError):
                return self._context.lines.is_ordered(decode_stored_message(first.message).name)
        return False

    def _explain(self, holder: PermitHolder, letter: str | None) -> KeyWait:
        task_id = task_id_of_ticket(holder.ticket)
        if letter is not None:
            return KeyWait(task_id, "letter", letter)
        if holder.state == "running":
            return KeyWait(task_id, "running")
        if holder.expires_in_s > LOST_RUN_RESERVATION.total_seconds():
            return KeyWait(task_id, "scheduled")
        # A call that a pause or another limit is holding back is not late.
        if holder.is_overdue and not self._is_parked(holder.ticket):
            return KeyWait(task_id, "late", late_s=-holder.expires_in_s)
        return KeyWait(task_id, "queued")

    def _is_parked(self, ticket: str) -> bool:
        found = self._context.permits.find_parked_task(ticket)
        return found is not None and found[0].ticket == ticket
