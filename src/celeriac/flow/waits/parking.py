"""Parks the messages that wait for a task or an event. `waking` releases them.

One commit stores a message, on the condition that the task's outcome is still missing or that the event has not
happened. If it has, the next commit parks the message and wakes its queue, so that every wait ends in the same way.

A message is in one queue. Whatever else can end its wait has a *trigger*: a copy of the message in another queue, whose
release takes the original out of its own. The timer of a timeout is one, and each item of `or_after` has one.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import reduce
from operator import or_
from typing import Literal, Protocol

from celeriac.connections.scripts import split_into_requests
from celeriac.coordination import Change, Committed, VersionedValue
from celeriac.coordination.permits import (
    RESEND_AFTER,
    ConcurrencyPermitRequest,
    ParkedCopy,
    ParkedMessage,
    ParkTaskRequest,
    ParkTasksResult,
    make_second_ticket_for_task,
)
from celeriac.coordination.protocol import MAX_CHANGE_ITEMS, NO_VALUE
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.flow.key_names import ParkedTaskGroup, PermitQueueSpec, StoreKeyNames, digest_if_too_long
from celeriac.flow.messages import (
    decode_stored_message,
    encode_stored_message,
    make_handoff,
    permit_ticket_of_task_id,
    ticket_of,
)
from celeriac.flow.waits.dependencies import (
    TaskDependencyTracker,
    dependency_wait_deadline,
    parse_dependency_header_item,
    task_outcome_document_key,
    without_wait,
)
from celeriac.message import TaskMessage, wire

#: The kinds of the queues in which messages wait.
WAIT_KINDS = ("after", "event", "merging")
#: Starts the ticket of a trigger for an item of `or_after`.
_ALTERNATIVE = "or:"
_CALL = "call/"

#: What becomes of a message: it is parked, published at once, or discarded because a later one exists.
type Verdict = Literal["wait", "run", "discard"]


class Condition(Protocol):
    """The further documents on which one message's wait depends, and those that are stored together with it."""

    def commit(self, parking: Change) -> Committed:
        """Commit them together with the change that parks the message."""

    def reconsider(self, refusal: Committed) -> Verdict:
        """Decide about the message after a refusal, which these documents may not have caused."""

    def close(self) -> None:
        """Store what has not been stored, because the message was not parked. This never raises `CoordinationError`."""


def is_trigger(names: StoreKeyNames, stored: ParkedMessage) -> bool:
    """Return whether an entry only stands for a task that is parked elsewhere."""
    return names.kind_of(stored.limit) == "until" or is_alternative(stored)


def is_alternative(stored: ParkedMessage) -> bool:
    """Return whether an entry is the trigger for an item of `or_after`. A task id can also have their prefix."""
    return stored.ticket.startswith(_ALTERNATIVE) and short_sha256_digest(stored.limit) in stored.ticket


def encode_alternative(awaited: str | wire.Children) -> str:
    """Return the item of `or_after` for an event, or for the children of a call."""
    if isinstance(awaited, str):
        return f"event/{awaited}"
    return _CALL + "/".join(map(str, awaited))


def direct_to(message: TaskMessage, item: str) -> None:
    """Make a message wait for what `encode_alternative` has described."""
    if item.startswith(_CALL):
        key, size, position = item.removeprefix(_CALL).split("/")
        message.wait_for_child(wire.Children(key, int(size), int(position)))
    else:
        message.after = [item]


class Parker:
    """Parks and removes an app's waiting messages. Methods raise `CoordinationError` during an outage."""

    def __init__(self, context: FlowContext, dependencies: TaskDependencyTracker) -> None:
        self._context = context
        self._names = context.names
        self._dependencies = dependencies
        #: By the hand-off keys of their messages, because the send path may park those in another thread.
        self._conditions: dict[str | None, Condition] = {}
        self._duplicates: dict[str | None, tuple[str, Change]] = {}

    @contextmanager
    def behind_equal_call(self, message: TaskMessage, queue: str, condition: Change) -> Iterator[None]:
        """Park a duplicate that the block sends, together with a change. If that is refused, it is published."""
        self._duplicates[message.once] = queue, condition
        try:
            yield
        finally:
            self._duplicates.pop(message.once, None)

    def queue_of_duplicate(self, message: TaskMessage) -> PermitQueueSpec | None:
        """Return the queue that `behind_equal_call` has named for a message."""
        found = self._duplicates.get(message.once)
        return None if found is None else PermitQueueSpec(found[0], "merging")

    def _park_duplicate(self, message: TaskMessage) -> list[ParkedMessage]:
        if (found := self._duplicates.pop(message.once, None)) is None:
            return self._hand_off(message)
        queue, condition = found
        # A redelivery, or another call with its task id, may be parked already.
        ticket = make_second_ticket_for_task(ticket_of(message), message.once or "")
        for each in (ticket_of(message), ticket):
            entry = self._entry(message, queue, each, "merging")._replace(marker=_marker_of(message))
            reply = self._context.store.commit(condition | Change(parks=[entry]))
            if not reply.is_ticket_taken:
                break
        return reply.handoffs if reply.is_applied else self._hand_off(message)

    @contextmanager
    def on_condition(self, message: TaskMessage, condition: Condition) -> Iterator[None]:
        """Apply a condition to a message that the block sends."""
        self._conditions[message.once] = condition
        try:
            yield
        finally:
            self._conditions.pop(message.once, None)
            condition.close()

    def park(self, messages: Sequence[TaskMessage], *, is_new: bool) -> ParkTasksResult:
        """Park each message at its first dependency, or behind an equal call. See `PermitStore.park_tasks`."""
        result = ParkTasksResult([], [])
        numbered = [(index, message) for index, message in enumerate(messages) if message.after]
        for message in messages:
            if not message.after:
                result.handoffs.extend(self._park_duplicate(message))
        # Each can have a timer.
        for chunk in split_into_requests(numbered, lambda item: len(item[1].body), MAX_CHANGE_ITEMS // 2):
            together = [message for _, message in chunk]
            are_distinct = len(set(map(ticket_of, together))) == len(together)
            if len(chunk) > 1 and are_distinct and (handoffs := self._park(together, is_new)) is not None:
                result.handoffs.extend(handoffs)
                continue
            for index, message in chunk:
                if (handoffs := self._park([message], is_new)) is None:
                    result.conflicts.append(index)
                else:
                    result.handoffs.extend(handoffs)
        return result

    def _park(self, messages: Sequence[TaskMessage], is_new: bool) -> list[ParkedMessage] | None:
        """Return the hand-offs, or None if one of the tickets is in use."""
        first = messages[0]
        condition = self._conditions.get(first.once)
        entries = [entry for message in messages for entry in self._entries_of(message)]
        waits = [copy for message in messages for copy in (message, *_alternatives_of(message))]
        awaited = {self._queue_of(wait): parse_dependency_header_item(wait.after[0]) for wait in waits}
        ended: list[str] = []
        while True:
            unended = (self._unless_ended(queue, *awaited[queue]) for queue in awaited if queue not in ended)
            change = reduce(or_, unended, Change(parks=entries, wakes=ended))
            reply = (
                condition.commit(change) if condition else self._context.store.commit(change, is_new=is_new)
            )
            if reply.is_ticket_taken:
                return None
            verdict = condition.reconsider(reply) if condition and not reply.is_applied else "wait"
            if reply.is_applied or verdict != "wait":
                self._conditions.pop(first.once, None)
                return self._hand_off(first) if verdict == "run" else reply.handoffs
            ended += [queue for queue in awaited if self._has_ended(queue, *awaited[queue], reply.documents)]

    def _unless_ended(self, queue: str, kind: str, subject: str) -> Change:
        if kind == "event":
            return Change(unmarked=self._dependencies.markers_of(queue))
        key = task_outcome_document_key(subject)
        return Change(expected={key: NO_VALUE}, reads=[key])

    def _has_ended(
        self, queue: str, kind: str, subject: str, documents: Mapping[str, VersionedValue | None]
    ) -> bool:
        if kind == "event":
            return self._dependencies.has_event_happened(queue)
        outcome = documents.get(task_outcome_document_key(subject))
        return bool(outcome and outcome.value)

    def _hand_off(self, message: TaskMessage) -> list[ParkedMessage]:
        """Store a message that need not wait after all as a hand-off, which the caller publishes."""
        ready = message.copy()
        ready.after = []
        ready.end_wait()
        queue, ticket, _ = make_handoff(self._names.permit_queue_name("sent", message.name), ready)
        entry = self._entry(ready, queue, ticket, "sent")
        return self._context.store.commit(Change(parks=[entry], wakes=[queue])).handoffs

    def _entries_of(self, message: TaskMessage) -> Iterator[ParkTaskRequest]:
        kind = parse_dependency_header_item(message.after[0]).kind
        # A redelivered message must not replace its own successor. The broker may have seen its key already.
        own = self._entry(message, self._queue_of(message), ticket_of(message), kind)
        yield own._replace(marker=_marker_of(message))
        for copy in _alternatives_of(message):
            yield self._entry(copy, *self._locate_alternative(copy), "or")
        if dependency_wait_deadline(message):
            yield self.timer_of(message)

    def timer_of(self, message: TaskMessage) -> ParkTaskRequest:
        """Return the trigger that releases a waiting task at its timeout or expiry."""
        deadline = dependency_wait_deadline(message)
        entry = self._entry(without_wait(message), *self._locate_timer(message), "until")
        delay = timedelta(seconds=max(deadline - self._context.clock.now(), 0.001))
        return entry._replace(
            applicant=entry.applicant._replace(place=int(deadline * 1e6)), sweep_after=delay
        )

    def _entry(self, message: TaskMessage, queue: str, ticket: str, kind: str) -> ParkTaskRequest:
        request = ConcurrencyPermitRequest(queue, 0, ticket, message.position_us)
        group = self._names.parked_group_label(ParkedTaskGroup(kind, "", message.queue))
        return ParkTaskRequest(request, group, encode_stored_message(message), RESEND_AFTER)

    def _queue_of(self, message: TaskMessage) -> str:
        return self._names.permit_queue_name(*parse_dependency_header_item(message.after[0]))

    def _locate_timer(self, message: TaskMessage) -> tuple[str, str]:
        # A second message with the same task id has a ticket of its own, and needs a timer of its own.
        subject = message.id + ticket_of(message).removeprefix(permit_ticket_of_task_id(message.id))
        return self._names.permit_queue_name("until", subject), f"until:{digest_if_too_long(subject)}"

    def _locate_alternative(self, copy: TaskMessage) -> tuple[str, str]:
        queue = self._queue_of(copy)
        return queue, _ALTERNATIVE + short_sha256_digest(queue) + short_sha256_digest(ticket_of(copy))

    def triggers_of(self, message: TaskMessage) -> list[ParkedCopy]:
        """Return the triggers that a waiting message has. Those of the task's later messages do not match them."""
        places = list(map(self._locate_alternative, _alternatives_of(message)))
        if dependency_wait_deadline(message):
            places.append(self._locate_timer(message))
        return [ParkedCopy(*place, _marker_of(message)) for place in places]

    def remove_triggers(self, message: TaskMessage) -> None:
        """Remove the triggers of a task that is no longer waiting."""
        if triggers := self.triggers_of(message):
            self._context.store.commit(Change(drops=triggers))

    def remove_outdated_wait(self, message: TaskMessage) -> bool:
        """Remove an earlier message of a resumable task that is still parked, and return whether there was one.

        A task that dies after it has been parked is redelivered, and its next message then meets the parked one.
        """
        own = message.resume
        if own is None:
            return False

        def is_outdated(parked: TaskMessage) -> bool:
            other = parked.resume
            if other is None or other.journal != own.journal or parked.generation != message.generation:
                return False
            if other.suspensions == own.suspensions:
                return not message.after  # The redelivery has sent this one in its place.
            return other.suspensions < own.suspensions

        return self.remove_wait(message, is_outdated)

    def remove_wait(self, message: TaskMessage, is_outdated: Callable[[TaskMessage], bool]) -> bool:
        """Remove the resumable task that waits under a message's ticket if it is outdated. Return whether it is."""
        found = self._context.permits.find_parked_task(ticket_of(message))
        if found is None:
            return False
        stored, _ = found
        parked = decode_stored_message(stored.message)
        if not (parked.after and parked.resume and is_outdated(parked)):
            return False
        own = ParkedCopy(stored.limit, stored.ticket, _marker_of(parked))
        self._context.store.commit(Change(drops=[own, *self.triggers_of(parked)]))
        return True


def _marker_of(message: TaskMessage) -> bytes:
    return (message.once or "").encode()


def _alternatives_of(message: TaskMessage) -> Iterator[TaskMessage]:
    """Yield a copy that waits for each item of `or_after`. A process of release 0.8 publishes it like any other."""
    for item in message.or_after:
        copy = message.copy()
        copy.forget_children()
        direct_to(copy, item)
        yield copy
