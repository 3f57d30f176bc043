"""Finds the journal of a delivered message, and decides whether the message may continue it.

A journal passes only to a strictly later message of its call. A run that has lost its journal can therefore
acknowledge its own message, because the later one exists. A redelivered message is not later, so it does not claim:
it sends the task again, which also resets the broker's crash count.
"""

from __future__ import annotations

from typing import Literal, NamedTuple
from uuid import uuid4

from msgspec.structs import replace

from celeriac.events import emit
from celeriac.message import TaskMessage
from celeriac.steps.journal import START, Attempt, Entry, Head, JournalStore, Slot

#: "replay" means that the task has returned before, so its steps are read and nothing is written.
Verdict = Literal["run", "replay", "resend", "outdated", "cancelled"]


class Delivery(NamedTuple):
    """A delivered message.

    Attributes:
        fingerprint: A digest of the task's name and arguments, or None if it is unknown.
        crashes: How many earlier deliveries ended without an outcome.
        is_pickle: Whether its serializer is pickle, with which equal arguments may have another fingerprint.
    """

    message: TaskMessage
    fingerprint: str | None = None
    crashes: int = 0
    is_redelivered: bool = False
    is_pickle: bool = False

    def belongs_to(self, head: Head) -> bool:
        """Return whether this is a message of the call that started a journal, and not another with its task id."""
        message, attempt = self.message, Attempt.of(self.message)
        if head.state == "cancelled" and attempt.generation > head.attempt.generation:
            return False
        has_same_arguments = self.fingerprint in (None, head.fingerprint)
        if message.resume is not None:
            return message.resume.journal == head.id and (
                has_same_arguments or (self.is_pickle and attempt[:2] == head.attempt[:2])
            )
        # A call's first message cannot name the journal, and neither can its dead letter.
        is_other_place = None not in (message.place, head.place) and message.place != head.place
        if not has_same_arguments or message.name != head.task or is_other_place:
            return False
        if not message.is_repeat and (message.sent, head.sent) != (None, None):
            return message.sent == head.sent
        if head.has_ended:
            return self.is_redelivered or attempt.generation > head.attempt.generation
        return self.is_redelivered or message.is_repeat or bool(message.moves)


class Claim(NamedTuple):
    """The result of `claim`. `finished` has the journal's finished entries if the task may run."""

    verdict: Verdict
    slot: Slot
    finished: list[Entry]


def find_journal(slots: list[Slot], delivery: Delivery) -> Slot | None:
    """Return the slot with the journal of a message. If several match, the latest call is the most likely."""
    matching = [
        (slot.head.started_at, slot) for slot in slots if slot.head and delivery.belongs_to(slot.head)
    ]
    return max(matching, key=lambda pair: pair[0])[1] if matching else None


def claim(store: JournalStore, delivery: Delivery, owner: str) -> Claim:
    """Claim a message's journal for the run `owner`, or start one. After an error, it can be called again."""
    while True:
        slots = store.slots(delivery.message.id)
        store.synchronize()
        # An earlier call may have taken effect without a reply.
        own = next((slot for slot in slots if slot.head and slot.head.owner == owner), None)
        if own is not None and own.head is not None:
            return Claim("run", own, store.finished_entries(own.head))
        slot = find_journal(slots, delivery)
        claimed = (
            _start(store, slots, delivery, owner) if slot is None else _continue(store, slot, delivery, owner)
        )
        if claimed is not None:
            return claimed


def _start(store: JournalStore, slots: list[Slot], delivery: Delivery, owner: str) -> Claim | None:
    message, now = delivery.message, store.now()
    named = message.resume.journal if message.resume else None

    def worth(slot: Slot) -> tuple[int, float]:
        head = slot.head
        if head is None:
            return 1, 0.0
        # A retry or an edited dead letter with other arguments ends the journal that it came from.
        is_replaced = head.id == named or (
            head.state != "suspended" and head.attempt.generation < message.generation
        )
        return 0 if is_replaced else 2 if head.has_ended else 3, head.checkpoint_at

    slot = min(slots, key=worth)
    head = Head(
        id=uuid4().hex,
        task=message.name,
        fingerprint=delivery.fingerprint or "",
        place=message.place,
        sent=message.sent,
        attempt=Attempt.of(message),
        owner=owner,
        started_at=now,
        resumed_at=now,
        checkpoint_at=now,
    )
    written = store.write(slot, head)
    if written is None:
        return None
    if slot.head is not None:
        store.expire_segments(slot.head)
    if named is not None and (slot.head is None or slot.head.id != named):
        emit("tasks", "steps.missing", task=message.name, task_id=message.id)
    return Claim("run", written, [])


def _continue(store: JournalStore, slot: Slot, delivery: Delivery, owner: str) -> Claim | None:
    head, attempt = slot.head, Attempt.of(delivery.message)
    assert head is not None
    rewind = delivery.message.rewind if attempt.generation > head.attempt.generation else None
    if head.state == "cancelled":
        return Claim("cancelled", slot, [])
    if attempt < head.attempt:
        return Claim("outdated", slot, [])
    if head.state == "finished" and rewind is None:
        return Claim("replay", slot, store.finished_entries(head))
    # A redelivery that had to wait for a permit is later than the head, but still has the crash count.
    if attempt == head.attempt or (
        delivery.crashes and head.has_progressed and attempt[:3] == head.attempt[:3]
    ):
        return Claim("resend", slot, [])
    finished, now = store.finished_entries(head), store.now()
    claimed = replace(
        head,
        attempt=attempt,
        owner=owner,
        state="running",
        cause="",
        has_progressed=False,
        resumed_at=now,
        runs=head.runs + 1,
    )
    if rewind is not None:
        finished = _entries_before(rewind, finished, head.unfinished)
        claimed = replace(claimed, epoch=head.epoch + 1, segments=0, recent=tuple(finished), unfinished=())
    written = store.write(slot, claimed)
    if written is None:
        return None
    if rewind is not None:
        store.expire_segments(head)
    return Claim("run", written, finished)


def _entries_before(name: str, finished: list[Entry], unfinished: tuple[Entry, ...]) -> list[Entry]:
    """Return the entries that had finished when a step started. Those inside it and around it must run again too."""
    if name == START:
        return []
    for position, entry in enumerate([*finished, *unfinished]):
        if entry.name == name:
            return [earlier for earlier in finished[:position] if earlier.order < entry.order]
    return finished
