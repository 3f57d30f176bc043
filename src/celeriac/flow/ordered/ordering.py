"""What `ordered` keys are waiting for: dead letters, delayed calls, and calls that have yet to reach a worker."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import NamedTuple

import msgspec

from celeriac.coordination.documents import overwrite_document
from celeriac.coordination.permits import (
    LOST_RUN_RESERVATION,
    NO_PLACE,
    UNLIMITED,
    ConcurrencyPermitRequest,
    LimitUsage,
    PermitHolder,
    task_id_of_ticket,
)
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.key_names import RATE_KINDS, Kind
from celeriac.flow.messages import decode_stored_message, permit_ticket_of_task_id, ticket_of
from celeriac.flow.ordered.lines import line_of_subject
from celeriac.flow.throttling.deferrals import THROTTLES, read_deferrals
from celeriac.message import TaskMessage
from celeriac.pending.store import WaitCause
from celeriac.redaction import shell_quote

_INDEFINITELY = timedelta(days=36_500)
#: Reports count this many keys of each kind of limit. One request covers several hundred.
_MAX_KEYS_COUNTED = 20_000
#: Among more keys than that, reports add those of this many of the oldest calls of each entry and queue.
_MAX_CALLS_EXAMINED = 1000
#: Describing a key means reading a message.
_MAX_KEYS_DESCRIBED = 200
#: A key with several turns is described by its first call in this order, so it stands still only if all of them do.
_TELLING_CAUSES: tuple[WaitCause, ...] = (
    "running",
    "queued",
    "letter",
    "late",
    "breaker",
    "rate",
    "scheduled",
)


class LetterHold(NamedTuple):
    """A dead letter for which a key is waiting. `task` is the digest of its ticket, and `subject` names the limit."""

    letter: str
    task: str
    subject: str

    def has_ticket(self, ticket: str) -> bool:
        """Return whether a ticket is that of the dead call."""
        return self.task == short_sha256_digest(ticket)

    def is_for(self, message: TaskMessage) -> bool:
        """Return whether a message belongs to the dead call, and not to another with its task id."""
        return self.has_ticket(ticket_of(message))


class KeyWait(NamedTuple):
    """A call that has a turn of an ordered key.

    Attributes:
        letter: The id of its dead letter.
        late_s: How long it has been overdue.
    """

    task_id: str
    cause: WaitCause
    letter: str | None = None
    late_s: float = 0.0

    @property
    def is_holding_key(self) -> bool:
        """Whether the key is standing still, and not just busy."""
        return self.cause not in ("running", "queued")

    @property
    def is_throttled(self) -> bool:
        """Whether a breaker or a rate is holding the call back. Skipping it would only make the next call wait."""
        return self.cause in THROTTLES

    def describe(self) -> str:
        """Return the phrase that follows "waiting for"."""
        states = {
            "running": "is running",
            "queued": "is waiting to start",
            "scheduled": "is waiting for a retry or for the end of a wait",
            "late": "is overdue, because the workers are busy or its message was lost",
            "breaker": "is waiting for a circuit breaker",
            "rate": "is waiting for a rate limit",
            "letter": f"is dead letter {self.letter}",
        }
        return f"call {self.task_id}, which {states[self.cause]}"

    def advise(self) -> str:
        """Return what an operator can do about it."""
        first, skip = self.commands()
        if self.cause == "running":
            return first
        if self.cause == "breaker":
            return f"see which breaker is open, and close it once its service works: {first}"
        if self.cause == "rate":
            return f"see the rate, and raise it if the service allows that: {first}"
        purpose = "see where it is" if self.letter is None else "fix the cause and replay it"
        return f"{purpose}: {first}; to continue without it, skip it: {skip}"

    def commands(self) -> tuple[str, str]:
        """Return the command that replays or explains the call, and the one that skips it."""
        task_id = shell_quote(self.task_id)
        skip = f"celeriac skip {task_id}"
        if self.letter is not None:
            return f"celeriac dead replay {shell_quote(self.letter)}", skip
        # On some brokers, `why` cannot find a deferred call.
        if self.cause == "breaker":
            return "celeriac breakers", skip
        if self.cause == "rate":
            return "celeriac limits", skip
        return f"celeriac why {task_id}", skip


class HeldKey(NamedTuple):
    """A key that is waiting for a dead letter or a delayed call.

    Attributes:
        waiting: The number of its calls that are waiting.
        first: The first of them.
        is_estimated: `waiting` comes from a sample.
    """

    wait: KeyWait
    waiting: int
    first: TaskMessage
    is_estimated: bool = False


class HeldKeyGroup(NamedTuple):
    """The keys of one queue that are standing still for the same cause.

    Attributes:
        limits: The names of their permit queues.
        waiting: The number of calls that are waiting at all of them.
        is_estimated: `waiting` comes from a sample.
        late_s: The longest time for which one of their calls has been overdue.
        sample: Those with the most calls, of which there is at least one.
    """

    queue: str
    cause: WaitCause
    limits: frozenset[str]
    waiting: int
    is_estimated: bool
    late_s: float
    sample: list[HeldKey]


class HeldKeys(NamedTuple):
    """The ordered keys that are standing still while calls wait behind them.

    Attributes:
        lines: The ordered lines that have waiting calls.
        is_partial: Too many keys are in use to examine them all, so the counts are lower bounds.
    """

    groups: Sequence[HeldKeyGroup] = ()
    lines: frozenset[str] = frozenset()
    is_partial: bool = False

    @property
    def key_count(self) -> int:
        """The number of keys."""
        return sum(len(group.limits) for group in self.groups)

    @property
    def waiting(self) -> int:
        """The number of calls that are waiting at all keys."""
        return sum(group.waiting for group in self.groups)

    @property
    def is_estimated(self) -> bool:
        """Whether `waiting` comes from a sample."""
        return any(group.is_estimated for group in self.groups)

    @property
    def sample(self) -> list[HeldKey]:
        """Some of the keys. Those with dead letters come first, and then those with the most calls."""
        keys = [key for group in self.groups for key in group.sample]
        return sorted(keys, key=lambda key: (key.wait.letter is None, -key.waiting))


def list_permit_queues(context: FlowContext, kind: Kind) -> tuple[list[str], bool]:
    """Return a bounded number of the permit queues of one kind, and whether there may be others."""
    names = context.names
    permits = context.permits
    queues = permits.active_limit_names(names.permit_queue_name(kind, ""), _MAX_KEYS_COUNTED + 1)
    if len(queues) <= _MAX_KEYS_COUNTED:
        return queues, False
    # Those with the longest waits matter most.
    for label in permits.groups_with_parked_tasks():
        if label.startswith(names.prefix) and names.parse_group_label(label).kind == kind:
            queues += permits.limits_of_parked_group(label, _MAX_CALLS_EXAMINED)
    if kind == "task":
        holds = LetterHolds(context)
        queues += map(holds.limit_of, holds.read())
    return list(dict.fromkeys(queues)), True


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
        if not self._context.overrides.reader.get().may_have_permit_queues():
            return []
        entries = self._context.permits.running_and_reserved_tickets(self._list)
        return [LetterHold(*entry.split(" ", 2)) for entry in entries]

    def find(self, limit: str, ticket: str) -> list[LetterHold]:
        """Return the entries for which a ticket keeps its turn in a permit queue."""
        return [hold for hold in self.read() if self.limit_of(hold) == limit and hold.has_ticket(ticket)]

    def limit_of(self, hold: LetterHold) -> str:
        """Return the name of the permit queue in which the key's calls are waiting."""
        return self._context.names.permit_queue_name("task", hold.subject)

    def reservation_of(self, hold: LetterHold) -> ConcurrencyPermitRequest | None:
        """Return the dead task's reservation or permit, if it still has one."""
        limit = self.limit_of(hold)
        permits = self._context.permits
        for ticket in filter(hold.has_ticket, permits.running_and_reserved_tickets(limit)):
            (usage,) = permits.read_limit_usage([limit])
            return ConcurrencyPermitRequest(limit, max(usage.capacity, 1), ticket, NO_PLACE)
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
        overwrite_document(store, key, msgspec.json.encode([applicant.limit, applicant.ticket]), ttl)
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
        return {
            limit: min(waits, key=lambda wait: _TELLING_CAUSES.index(wait.cause))
            for limit, waits in self.read_turns(limits).items()
        }

    def read_turns(self, limits: Sequence[str]) -> dict[str, list[KeyWait]]:
        """Like `read_waits`, with every call that has a turn."""
        permits = self._context.permits
        letters = {(self._holds.limit_of(hold), hold.task): hold.letter for hold in self._holds.read()}
        ordered = self._select_ordered(limits) | {limit for limit, _ in letters}
        found = permits.read_holders([limit for limit in limits if limit in ordered])
        holders = [(limit, holder) for limit in found for holder in found[limit]]
        parked = permits.select_parked_tickets(
            [holder.ticket for _, holder in holders if holder.state != "running"]
        )
        waits: dict[tuple[str, str], KeyWait] = {}
        for limit, holder in holders:
            letter = letters.get((limit, short_sha256_digest(holder.ticket)))
            waits.setdefault(
                (limit, holder.ticket), _explain(holder, letter, is_parked=holder.ticket in parked)
            )
        delayed = [
            ticket
            for (_, ticket), wait in waits.items()
            if wait.cause == "scheduled" or (wait.cause == "queued" and ticket in parked)
        ]
        throttles = read_deferrals(self._context, delayed)
        turns: dict[str, list[KeyWait]] = {}
        for (limit, ticket), wait in waits.items():
            turns.setdefault(limit, []).append(wait._replace(cause=throttles.get(ticket, wait.cause)))
        return turns

    def check_lines_of_rates(self, wait: KeyWait) -> KeyWait:
        """Return a wait with the cause "rate" if its call is parked in front of named rates. This costs a request."""
        if wait.cause != "queued":
            return wait
        found = self._context.permits.find_parked_task(permit_ticket_of_task_id(wait.task_id))
        if found is not None and self._names.parse_permit_queue_name(found[0].limit)[0] in RATE_KINDS:
            return wait._replace(cause="rate")
        return wait

    def find_held_keys(self) -> HeldKeys:
        """Count the keys that are standing still, and describe some of them, without creating the store."""
        if not self._context.overrides.reader.get().may_have_permit_queues():
            return HeldKeys()
        permits = self._context.permits
        lines = self._lines_with_waiting_calls()
        if not lines and not self._holds.read():
            return HeldKeys()
        limits, is_partial = list_permit_queues(self._context, "task")
        waits = {limit: wait for limit, wait in self.read_waits(limits).items() if wait.is_holding_key}
        labels = permits.read_first_parked_groups(list(waits))
        usages: dict[tuple[str, WaitCause], dict[LimitUsage, bool]] = defaultdict(dict)
        for usage, is_estimated in permits.estimate_limit_usage(list(labels)).items():
            group = self._names.parse_group_label(labels[usage.limit])
            usages[group.queue, waits[usage.limit].cause][usage] = is_estimated
        groups = [
            self._summarize(queue, cause, usages[queue, cause], waits) for queue, cause in sorted(usages)
        ]
        return HeldKeys([group for group in groups if group.sample], frozenset(lines), is_partial)

    def _summarize(
        self, queue: str, cause: WaitCause, usages: Mapping[LimitUsage, bool], waits: Mapping[str, KeyWait]
    ) -> HeldKeyGroup:
        longest = sorted(usages, key=lambda usage: (-usage.parked, usage.limit))[:_MAX_KEYS_DESCRIBED]
        stored = self._context.permits.iter_first_parked_of_each([usage.limit for usage in longest])
        first_calls = {first.limit: decode_stored_message(first.message) for first in stored}
        return HeldKeyGroup(
            queue=queue,
            cause=cause,
            limits=frozenset(usage.limit for usage in usages),
            waiting=sum(usage.parked for usage in usages),
            is_estimated=any(usages.values()),
            late_s=max(waits[usage.limit].late_s for usage in usages),
            sample=[
                HeldKey(waits[usage.limit], usage.parked, first_calls[usage.limit], usages[usage])
                for usage in longest
                if usage.limit in first_calls
            ],
        )

    def _lines_with_waiting_calls(self) -> set[str]:
        labels = self._context.permits.groups_with_parked_tasks()
        groups = [
            self._names.parse_group_label(label) for label in labels if label.startswith(self._names.prefix)
        ]
        self._context.lines.load()
        return self._context.lines.ordered_names() & {group.family for group in groups}

    def _select_ordered(self, limits: Sequence[str]) -> set[str]:
        self._context.lines.load()
        ordered_lines = self._context.lines.ordered_names()
        if not ordered_lines:
            return set()
        lines = {}
        for limit in limits:
            kind, subject = self._names.parse_permit_queue_name(limit)
            if kind == "task":
                lines[limit] = line_of_subject(subject)
        digests = [limit for limit, line in lines.items() if line is None]
        for limit, label in self._context.permits.read_first_parked_groups(digests).items():
            lines[limit] = self._names.parse_group_label(label).family
        return {limit for limit, line in lines.items() if line in ordered_lines}


def _explain(holder: PermitHolder, letter: str | None, *, is_parked: bool) -> KeyWait:
    task_id = task_id_of_ticket(holder.ticket)
    if letter is not None:
        return KeyWait(task_id, "letter", letter)
    if holder.state == "running":
        return KeyWait(task_id, "running")
    if holder.expires_in_s > LOST_RUN_RESERVATION.total_seconds():
        return KeyWait(task_id, "scheduled")
    # A call that a pause or another limit is holding back is not late.
    if holder.is_overdue and not is_parked:
        return KeyWait(task_id, "late", late_s=-holder.expires_in_s)
    return KeyWait(task_id, "queued")
