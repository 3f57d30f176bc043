"""Moves messages between the broker and the permit queues of the coordination store.

A *hand-off* is a task that a permit queue has released. It is published, or parked in its next queue, before its old
entry is confirmed. If the process dies in between, the sweeper repeats the hand-off, and the broker recognizes the
duplicate by its key.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import NamedTuple

from celeriac import wire
from celeriac.coordination.permits import (
    UNLIMITED,
    ParkedMessage,
    ParkRequest,
    PermitRequest,
    make_alias_ticket,
)
from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow.batches import BatchCollector
from celeriac.flow.context import FlowContext
from celeriac.flow.dependencies import TaskDependencyTracker
from celeriac.flow.messages import (
    Headers,
    decode_stored_message,
    encode_stored_message,
    has_expired,
    has_future_eta,
    limits_reserved_by_message,
    permit_ticket,
    queue_position,
    with_handoff_key,
)
from celeriac.flow.names import PERMIT_KINDS, Limit, ParkedGroup
from celeriac.flow.rules import LimitRules
from celeriac.publish.batching import EncodedMessage

#: How long a reservation lasts before the sweeper asks whether its message was lost.
RESERVATION = timedelta(seconds=60)
#: Shorter for shared limits, where a task in a slow queue would hold up the tasks of other queues.
SHARED_RESERVATION = timedelta(seconds=10)
#: Each round of hand-offs can make more of them possible. Senders and tasks leave later rounds to the sweeper.
_INLINE_ROUNDS = 200


class BlockedMessage(NamedTuple):
    """A message and the limit at which it must be parked."""

    message: EncodedMessage
    limit: Limit


@dataclass
class RoutingDecision:
    """Where messages must go: to the broker, or into a permit queue."""

    ready: list[EncodedMessage] = field(default_factory=list)
    blocked: list[BlockedMessage] = field(default_factory=list)


def reservation_ttl(kind: str) -> timedelta:
    """Return how long a task stays reserved in a limit of this kind after it was published."""
    if kind not in PERMIT_KINDS:
        return timedelta()
    return SHARED_RESERVATION if kind == "limit" else RESERVATION


class PermitDispatcher:
    """Reserves permits for an app's messages, parks the blocked ones, and publishes them once they are released."""

    def __init__(
        self,
        context: FlowContext,
        rules: LimitRules,
        batches: BatchCollector,
        dependencies: TaskDependencyTracker,
    ) -> None:
        self._context = context
        self._names = context.names
        self._rules = rules
        self._batches = batches
        self._dependencies = dependencies

    def reserve_permits_and_route(
        self, messages: Sequence[EncodedMessage], sources: Sequence[str] = ()
    ) -> RoutingDecision:
        """Reserve permits for messages, and find the limit that blocks each of the others. Nothing is parked yet.

        Args:
            sources: For messages that are being handed off, the limit that each has just passed.

        Raises:
            CoordinationError: If the store is unavailable.
        """
        pairs = zip(messages, sources or [""] * len(messages), strict=True)
        remaining = [self._remaining_limits(message, source) for message, source in pairs]
        blocked_at: dict[int, Limit] = {}
        while any(remaining):
            applications: dict[timedelta, list[tuple[int, Limit]]] = defaultdict(list)
            for index, limits in enumerate(remaining):
                if limits:
                    limit = limits.pop(0)
                    applications[reservation_ttl(limit.kind)].append((index, limit))
            for ttl, applied in applications.items():
                applicants = [_permit_request(messages[index].headers, limit) for index, limit in applied]
                granted = (
                    self._context.permits.reserve_permits(applicants, ttl) if ttl else [False] * len(applied)
                )
                for (index, limit), is_granted in zip(applied, granted, strict=True):
                    if is_granted:
                        _record_reservation(messages[index], limit.name)
                    else:
                        blocked_at[index], remaining[index] = limit, []
        return RoutingDecision(
            [message for index, message in enumerate(messages) if index not in blocked_at],
            [BlockedMessage(messages[index], blocked_at[index]) for index in sorted(blocked_at)],
        )

    def park_blocked_messages(
        self, blocked: Sequence[BlockedMessage], *, is_new: bool
    ) -> list[ParkedMessage]:
        """Store blocked messages, and return the hand-offs that the caller must complete.

        Raises:
            CoordinationError: If the store is unavailable. The messages may still have been parked.
        """
        if not blocked:
            return []
        handoffs: list[ParkedMessage] = []
        unparked = [BlockedMessage(with_handoff_key(message), limit) for message, limit in blocked]
        timers = [
            timer
            for blocked_message in unparked
            if (timer := self._dependencies.timeout_timer_for(*blocked_message))
        ]
        while unparked:
            result = self._context.permits.park_tasks(
                [*map(self._to_park_request, unparked), *timers], is_new=is_new
            )
            handoffs += result.handoffs
            unparked, timers = [unparked[index] for index in result.conflicts if index < len(unparked)], []
            for message, _ in unparked:
                # Another message with this task id is stored. Both must run.
                ticket = permit_ticket(message.headers)
                message.headers[wire.TICKET] = make_alias_ticket(
                    ticket, f"{ticket} {message.headers[wire.ONCE]}"
                )
        try:
            handoffs += self._handoffs_after_parking(blocked)
        except Exception as error:  # The messages are safe, and the sweeper repeats these checks.
            emit("flow", "flow.sweep_failed", error=str(error))
        return handoffs

    def publish_or_park(self, messages: Sequence[EncodedMessage]) -> None:
        """Publish or park messages that were already accepted. Store and broker errors propagate."""
        routing = self.reserve_permits_and_route(messages)
        self._context.publish([with_handoff_key(message) for message in routing.ready])
        self.publish_handoffs(self.park_blocked_messages(routing.blocked, is_new=False))

    def publish_handoffs(
        self, handoffs: Sequence[ParkedMessage], rounds: int = _INLINE_ROUNDS
    ) -> list[ParkedMessage]:
        """Publish released tasks, and any further tasks that this releases. Return the ones that were published.

        Failures are logged and left to the sweeper.
        """
        completed: list[ParkedMessage] = []
        for _ in range(rounds):
            if not handoffs:
                break
            by_queue: dict[str, list[tuple[ParkedMessage, EncodedMessage]]] = defaultdict(list)
            for handoff in handoffs:
                try:
                    message = decode_stored_message(handoff.message)
                except ValueError as error:
                    emit(
                        "flow", "limit.unsent", task_id=handoff.ticket, limit=handoff.limit, error=str(error)
                    )
                else:
                    by_queue[message.queue].append((handoff, message))
            handoffs = []
            # A queue that refuses its messages must not hold up the others.
            for batch in by_queue.values():
                try:
                    handoffs += self._publish_handoff_batch(batch)
                except Exception as error:
                    first = batch[0][0]
                    emit("flow", "limit.unsent", task_id=first.ticket, limit=first.limit, error=str(error))
                else:
                    completed += (handoff for handoff, _ in batch)
        return completed

    def release_all_parked_tasks(self, limit: str) -> int:
        """Release every task of a limit, and return how many were handed off.

        Raises:
            CoordinationError: If the store is unavailable.
        """
        completed = self.publish_handoffs(
            self._context.permits.release_next_tasks(limit, UNLIMITED), rounds=UNLIMITED
        )
        return sum(handoff.limit == limit for handoff in completed)

    def cancel_reservations(self, headers: Headers, limits: Sequence[str]) -> None:
        """Cancel a task's unused permit reservations, and publish the tasks that are next in those queues."""
        try:
            self.publish_handoffs(self._cancel_stored_reservations(headers, limits))
        except CoordinationError as error:
            emit("flow", "limit.blind", task=headers.get("task"), error=error.message)

    def _cancel_stored_reservations(self, headers: Headers, limits: Sequence[str]) -> list[ParkedMessage]:
        own = [limit for limit in limits if limit.startswith(self._names.prefix)]
        ticket, place = permit_ticket(headers), queue_position(headers)
        return [
            handoff
            for limit in own
            for handoff in self._context.permits.cancel_reservation(limit, ticket, place)
        ]

    def _publish_handoff_batch(
        self, batch: Sequence[tuple[ParkedMessage, EncodedMessage]]
    ) -> list[ParkedMessage]:
        following: list[ParkedMessage] = []
        moving: list[tuple[ParkedMessage, EncodedMessage]] = []
        for handoff, message in batch:
            kind = self._limit_kind(handoff.limit)
            if kind == "until":
                following += self._dependencies.release_timed_out_task(message)
                continue
            if kind in PERMIT_KINDS:
                _record_reservation(message, handoff.limit)
            self._dependencies.remove_finished_wait(message, handoff.limit)
            moving.append((handoff, message))
        routing = self.reserve_permits_and_route(
            [message for _, message in moving], [handoff.limit for handoff, _ in moving]
        )
        self._context.publish(routing.ready)
        following += self.park_blocked_messages(routing.blocked, is_new=False)
        halted = {
            permit_ticket(blocked.message.headers)
            for blocked in routing.blocked
            if blocked.limit.kind not in PERMIT_KINDS
        }
        confirmations = [
            (
                handoff,
                timedelta() if handoff.ticket in halted else reservation_ttl(self._limit_kind(handoff.limit)),
            )
            for handoff, _ in batch
        ]
        return following + self._context.permits.confirm_handoffs(confirmations)

    def _remaining_limits(self, message: EncodedMessage, source: str) -> list[Limit]:
        """Return the limits that a message has yet to pass, in order."""
        headers = message.headers
        if (
            wire.KEY not in headers
            or wire.UNMET in headers
            or has_future_eta(headers)
            or has_expired(headers)
        ):
            return []
        task, key = headers["task"], headers[wire.KEY]
        policy = self._context.policy_for_task(task)
        if gate := self._dependencies.next_wait_queue(headers) or self._batches.batch_queue_for_message(
            policy, message
        ):
            return [gate]
        # A claim already keeps duplicate calls apart. Only a call that a worker has deferred must queue.
        limits = self._rules.uniqueness_limit_for(policy, task, headers) if wire.HELD in headers else []
        limits += self._rules.concurrency_limits_for(policy, task, key)
        names = [limit.name for limit in limits]
        if source in names:
            limits = limits[names.index(source) + 1 :]
        pause = self._rules.pause_limit_for(policy, task, key, message.queue)
        return [pause] if pause is not None and pause.name != source else limits

    def _to_park_request(self, blocked: BlockedMessage) -> ParkRequest:
        message, limit = blocked
        group = self._names.parked_group_label(ParkedGroup(limit.kind, limit.family, message.queue))
        return ParkRequest(
            _permit_request(message.headers, limit), group, encode_stored_message(message), limit.sweep_after
        )

    def _handoffs_after_parking(self, blocked: Sequence[BlockedMessage]) -> list[ParkedMessage]:
        """Return the hand-offs for batches that are now full, and for waits that ended in the meantime."""
        handoffs: list[ParkedMessage] = []
        for message, limit in blocked:
            if limit.kind not in PERMIT_KINDS:
                handoffs += self._cancel_stored_reservations(
                    message.headers, limits_reserved_by_message(message.headers)
                )
        for limit, message in {limit: message for message, limit in blocked}.items():
            if limit.kind == "batch":
                handoffs += self._batches.emit_full_batches(limit)
            elif limit.kind in ("after", "event") and self._dependencies.is_wait_finished(
                limit.name, message.headers
            ):
                handoffs += self._context.permits.release_next_tasks(limit.name, UNLIMITED)
        return handoffs

    def _limit_kind(self, limit: str) -> str:
        return self._names.parse_permit_queue_name(limit)[0]


def _permit_request(headers: Headers, limit: Limit) -> PermitRequest:
    return PermitRequest(limit.name, limit.capacity, permit_ticket(headers), queue_position(headers))


def _record_reservation(message: EncodedMessage, limit: str) -> None:
    message.headers[wire.RESERVED] = list(
        dict.fromkeys([*limits_reserved_by_message(message.headers), limit])
    )
