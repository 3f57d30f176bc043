"""Finds the journal of a delivered message, and decides whether the message may continue it.

A message that names its journal is trusted, whatever its task name and arguments have become. A message that was
sent before the first step cannot name one, so the journal's id derives from the name of its call.

A journal passes only to a strictly later message of its call. A run that has lost its journal can therefore
acknowledge its own message, because the later one exists. A redelivered message is not later, so it sends the task
again, which also resets the broker's crash count.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum, auto
from typing import Literal, NamedTuple
from uuid import UUID, uuid4

from msgspec.structs import replace

from celeriac.coordination import Change, VersionedValue
from celeriac.errors import StepError
from celeriac.events import emit
from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import Attempt, counted_retries, was_deferred
from celeriac.steps.journals.documents import SENT_AGAIN, START, Entry, Head, JournalStore, Slot

#: "replay" means that the task has returned before, so its steps are read and nothing is written.
Verdict = Literal["run", "replay", "resend", "outdated", "cancelled", "missing"]


class DeliveredCall(NamedTuple):
    """A delivered message.

    Attributes:
        fingerprints: A digest of the arguments with each name of the task, starting with the current one. It is empty
            if they are unknown.
        crashes: How many earlier deliveries ended without an outcome.
    """

    message: TaskMessage
    fingerprints: Sequence[str] = ()
    crashes: int = 0
    is_redelivered: bool = False

    @property
    def journal_id(self) -> str | None:
        """The id of the call's journal, or None if the message names neither that nor its call."""
        message = self.message
        if message.resume is not None:
            return message.resume.journal
        if message.call is not None:
            # An older worker copies the name to a new call that is made from a request, but marks that as resent.
            return wire.derived_name(message.id, message.call, message.resent)
        return None

    def belongs_to(self, head: Head) -> bool:
        """Return whether this is a message of the call that started a journal, and not another with its task id."""
        message = self.message
        if head.state == "cancelled" and message.generation > head.attempt.generation:
            return False
        are_both_named = message.call is not None and UUID(head.id).version == 5
        if are_both_named or message.resume is not None:
            return head.id == self.journal_id
        return _matches_without_name(self, head)


def _matches_without_name(delivery: DeliveredCall, head: Head) -> bool:  # noqa: PLR0911
    """Guess whether a message belongs to a journal, if it or the message that started the journal had no name.

    These are the rules of the workers that do not name calls. They must not change.
    """
    message = delivery.message
    fingerprints = delivery.fingerprints
    is_new_replay = message.generation > head.attempt.generation
    are_places_known = message.place is not None and head.place is not None
    is_other_place = are_places_known and message.place != head.place
    is_same_replacement = message.replaces and message.replaces == head.replaces
    if is_same_replacement and head.fingerprint in fingerprints:
        return True
    if is_new_replay and head.state in ("running", "failed"):
        return not is_other_place  # An operator may have edited the dead letter.
    has_other_arguments = fingerprints and head.fingerprint not in fingerprints
    if is_other_place or has_other_arguments or message.resent != head.resent:
        return False
    # A crash during a deferral can leave two messages. Their send times differ, but they have the same place.
    has_same_place = bool(message.place) and message.place == head.place
    is_no_later_retry = counted_retries(message.headers) <= head.attempt.retries
    may_be_copy = has_same_place and head.state != "cancelled" and is_no_later_retry
    is_deferral = was_deferred(message.headers) and Attempt.of(message) != head.attempt
    if may_be_copy and (delivery.is_redelivered or is_deferral):
        return True
    has_send_time = message.sent is not None or head.sent is not None
    if has_send_time and not message.is_repeat:
        return message.sent == head.sent
    if head.has_ended:
        return delivery.is_redelivered or is_new_replay
    return delivery.is_redelivered or message.is_repeat or bool(message.moves)


class _Worth(IntEnum):
    """What a slot holds. A new journal takes the slot with the lowest value."""

    SAME_JOURNAL = auto()
    NOTHING = auto()
    ENDED = auto()
    UNFINISHED = auto()


class Takeover(NamedTuple):
    """The result of `take_over`.

    Attributes:
        finished: The journal's finished entries, if the task may run.
        awaited: The documents that the takeover has read for the task's wait.
    """

    verdict: Verdict
    slot: Slot
    finished: list[Entry]
    awaited: Mapping[str, VersionedValue | None] = frozendict()


def find_journal(slots: list[Slot], delivery: DeliveredCall) -> Slot | None:
    """Return the slot with the journal of a message. Among guesses, the latest with its arguments is chosen."""
    own_id = delivery.journal_id
    matching = [
        ((head.id == own_id, head.fingerprint in delivery.fingerprints, head.started_at), slot)
        for slot in slots
        if (head := slot.head) and delivery.belongs_to(head)
    ]
    return max(matching, key=lambda pair: pair[0])[1] if matching else None


def take_over(store: JournalStore, delivery: DeliveredCall, owner: str) -> Takeover:
    """Take over a message's journal for the run `owner`, or start one. After an error, it can be called again."""
    while True:
        slots = store.slots(delivery.message.id)
        store.synchronize()
        # An earlier call may have taken effect without a reply.
        own = next((slot for slot in slots if slot.head and slot.head.owner == owner), None)
        if own is not None and own.head is not None:
            return Takeover("run", own, store.finished_entries(own.head))
        slot = find_journal(slots, delivery)
        taken = (
            _start(store, slots, delivery, owner) if slot is None else _continue(store, slot, delivery, owner)
        )
        if taken is not None:
            return taken


def _start(store: JournalStore, slots: list[Slot], delivery: DeliveredCall, owner: str) -> Takeover | None:
    message, now = delivery.message, store.now()
    if message.resume is not None and message.rewind != START:
        return Takeover("missing", Slot(""), [])
    journal_id = delivery.journal_id or uuid4().hex
    slot = min(slots, key=lambda slot: _worth_of(slot.head, journal_id))
    is_cancelled = slot.head is not None and slot.head.id == journal_id
    starts_over = is_cancelled or message.rewind == START
    head = Head(
        id=journal_id,
        # The epoch must differ from any that the call's former journal had.
        epoch=int(now) if starts_over else 0,
        task=message.name,
        fingerprint=delivery.fingerprints[0],
        place=message.place,
        sent=message.sent,
        replaces=message.replaces,
        resent=message.resent,
        attempt=Attempt.of(message),
        owner=owner,
        started_at=now,
        resumed_at=now,
        checkpoint_at=now,
        has_item_keys=True,
        tracks_output=True,
        seals_names=store.must_seal_names(message.name),
    )
    written = store.write(slot, head)
    if written is None:
        return None
    if message.resume is None and delivery.is_redelivered:
        # Its first delivery may also have ended before the first step, or before the task started.
        emit("tasks", "steps.from_start", task=message.name, task_id=message.id)
    if slot.head is not None:
        store.expire_segments(slot.head)
    return Takeover("run", written, [])


def _worth_of(head: Head | None, journal_id: str) -> tuple[_Worth, float]:
    if head is None:
        return _Worth.NOTHING, 0.0
    if head.id == journal_id:
        return _Worth.SAME_JOURNAL, head.checkpoint_at
    if head.has_ended:
        return _Worth.ENDED, head.checkpoint_at
    return _Worth.UNFINISHED, head.checkpoint_at


def _continue(store: JournalStore, slot: Slot, delivery: DeliveredCall, owner: str) -> Takeover | None:
    head = slot.head
    attempt = Attempt.of(delivery.message)
    assert head is not None
    is_new_replay = attempt.generation > head.attempt.generation
    rewind = delivery.message.rewind if is_new_replay else None
    if head.state == "cancelled":
        return Takeover("cancelled", slot, [])
    if attempt < head.attempt:
        return Takeover("outdated", slot, [])
    is_early_retry = delivery.message.resume is None and attempt.retries > head.attempt.retries
    if is_early_retry and head.cause == SENT_AGAIN:
        # The task has sent its retry before its first step and has then returned, so it wants to repeat its work.
        rewind = START
    if head.state == "finished" and rewind is None:
        finished = store.finished_entries(head)
        _require_readable_names(head, finished)
        return Takeover("replay", slot, finished)
    # A redelivery that had to wait for a permit is later than the head, but still has the crash count.
    differs_only_in_deferrals = attempt._replace(deferrals=head.attempt.deferrals) == head.attempt
    is_deferred_redelivery = differs_only_in_deferrals and delivery.crashes
    if attempt == head.attempt or (is_deferred_redelivery and head.has_progressed):
        return Takeover("resend", slot, [])

    finished = store.finished_entries(head)
    now = store.now()
    taken = replace(
        head,
        fingerprint=delivery.fingerprints[0],
        forgiven=0 if is_new_replay else head.forgiven,
        attempt=attempt,
        owner=owner,
        state="running",
        cause="",
        has_progressed=False,
        must_wake=False,
        resumed_at=now,
        runs=head.runs + 1,
    )
    if is_new_replay or head.fingerprint not in delivery.fingerprints:
        # An operator or a retry may have removed items from a list.
        unfinished = (entry if entry.horizon else replace(entry, expected=0) for entry in head.unfinished)
        taken = replace(taken, unfinished=tuple(unfinished))
    if is_new_replay:  # It waits again.
        taken = replace(taken, unfinished=tuple(it for it in taken.unfinished if not it.is_timeout))
    if rewind is not None:
        finished = _entries_before(rewind, finished, head.unfinished)
        taken = replace(
            taken,
            epoch=head.epoch + 1,
            segments=0,
            recent=tuple(finished),
            unfinished=(),
            is_cancelling=False,
        )
    _require_readable_names(taken, finished)
    awaited: Mapping[str, VersionedValue | None] = {}
    if keys := store.awaited_keys(taken):
        written, reply = store.commit(slot, taken, Change(reads=keys))
        awaited = reply.documents
    else:
        written = store.write(slot, taken)
    if written is None:
        return None
    if rewind is not None:
        store.expire_segments(head)
    return Takeover("run", written, finished, awaited)


def _require_readable_names(head: Head, finished: Sequence[Entry]) -> None:
    """Refuse a run that would not recognize its finished steps, and would repeat them."""
    for entry in (*finished, *head.unfinished):
        if entry.sealed is not None:
            raise StepError(
                "TASK-841",
                f'the names of its steps cannot be decrypted with the key "{entry.sealed[0]}"',
                at=head.task,
                fix="add that key to this worker's keys and replay the task, or replay it with --from-start",
            )


def _entries_before(name: str, finished: list[Entry], unfinished: tuple[Entry, ...]) -> list[Entry]:
    """Return the entries that had finished when a step started. Those inside it and around it must run again too."""
    if name == START:
        return []
    entries = [*finished, *unfinished]
    name = next((entry.step for entry in entries if entry.placeholder == name), name)
    for position, entry in enumerate(entries):
        if entry.step == name:
            return [earlier for earlier in finished[:position] if earlier.order < entry.order]
    return finished
