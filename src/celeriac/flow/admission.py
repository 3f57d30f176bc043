"""The sender's side of flow control: merges duplicate calls, then publishes or parks each message.

Nothing is stored that could run before the broker has accepted the rest of the same send. A send that fails therefore
only has to release its claims and reservations. If the store is unavailable, messages go to the broker, and the
worker applies their limits.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypeVar

from celeriac import wire
from celeriac.errors import CeleriacError, CoordinationError, QueueFull
from celeriac.events import emit
from celeriac.flow.claims import DuplicateCallDecision
from celeriac.flow.context import FlowContext
from celeriac.flow.dependencies import TaskDependencyTracker
from celeriac.flow.dispatcher import PermitDispatcher, ReadyAndBlockedMessages
from celeriac.flow.key_names import REASONS
from celeriac.flow.messages import (
    CALL_HEADERS,
    Headers,
    has_flow_headers_of_another_task,
    limits_reserved_by_message,
    permit_ticket_of_task_id,
    time_header_to_epoch_seconds,
    with_deduplication_key,
)
from celeriac.flow.rules import TaskLimitResolver
from celeriac.flow.store_timeout import StoreTimeoutRunner
from celeriac.flow.unique import UniqueTaskCoordinator
from celeriac.flow.worker_limits import is_any_worker_sweeping_store
from celeriac.publish.batching import EncodedMessage
from celeriac.publish.errors import PartlySent
from celeriac.publish.publisher import ATTEMPTS_PER_DEADLINE, BrokerSendAttempt, CallMerged

T = TypeVar("T")
_FULL_POLL_S = 0.1
#: How long a sender caches which queues have blocked tasks: normally, and after the store was unavailable.
_BLOCKED_CHECK_S, _BLOCKED_CHECK_RETRY_S = 0.1, 30.0


class _SendProgress:
    """Publishes the messages of one send, and tracks which of them the broker, the spool or the store has accepted.

    Attributes:
        accepted: The ids of the calls that will run.
        give_up_at: The send's deadline, on the monotonic clock.
    """

    def __init__(self, delivery: BrokerSendAttempt) -> None:
        self._delivery = delivery
        self.give_up_at = delivery.give_up_at
        self.accepted: list[str] = []
        self._in_doubt: list[str] = []
        self._unconfirmed: list[EncodedMessage] = []

    def mark_messages_accepted(self, messages: Sequence[EncodedMessage]) -> None:
        """Record that messages were published, parked or spooled."""
        self.accepted += _task_ids(messages)
        self._unconfirmed += messages

    def pop_newly_accepted_messages(self) -> list[EncodedMessage]:
        """Return the messages that have been accepted since the last call."""
        messages, self._unconfirmed = self._unconfirmed, []
        return messages

    def publish(self, messages: Sequence[EncodedMessage], *, in_doubt: bool = False) -> None:
        """See `BrokerSendAttempt.publish`."""
        try:
            self._delivery.publish(messages, in_doubt=in_doubt)
        except PartlySent as error:
            sent = set(error.sent)
            self.mark_messages_accepted([message for message in messages if message.task_id in sent])
            self._in_doubt += [*error.in_doubt, *(error.unsent if in_doubt else ())]
            raise
        except Exception as error:
            sent_nothing = isinstance(error, CeleriacError) and error.sent_nothing
            if in_doubt or (self.accepted and not sent_nothing):
                self._in_doubt += _task_ids(messages)
            raise
        self.mark_messages_accepted(messages)

    def handle_full_queue(
        self, error: QueueFull, messages: Sequence[EncodedMessage]
    ) -> Sequence[EncodedMessage]:
        """See `BrokerSendAttempt.handle_full_queue`."""
        remaining = self._delivery.handle_full_queue(error, messages)
        self.mark_messages_accepted([message for message in messages if message.queue == error.queue])
        return remaining

    def unsent_messages(self, messages: Sequence[EncodedMessage]) -> list[EncodedMessage]:
        """Return the messages that were not accepted anywhere. Merged calls share an id, and are accepted in order."""
        stored, unsent = Counter([*self.accepted, *self._in_doubt]), []
        for message, task_id in zip(messages, _task_ids(messages), strict=True):
            stored[task_id] -= 1
            if stored[task_id] < 0:
                unsent.append(message)
        return unsent

    def partial_send_error(self, error: Exception, unsent: Sequence[EncodedMessage]) -> PartlySent | None:
        """Return an error that lists the sent and unsent tasks, or None if `error` should be raised as it is."""
        if isinstance(error, PartlySent):
            error.sent, error.in_doubt = tuple(self.accepted), tuple(self._in_doubt)
            error.unsent = tuple(_task_ids(unsent))
            return None
        if not isinstance(error, CeleriacError):
            return None
        if not (self.accepted or (self._in_doubt and error.sent_nothing)):
            return None
        reason = error.message.removesuffix(" Nothing was sent.")
        return PartlySent(
            "SEND-021",
            f"{len(self.accepted)} tasks were sent, {len(unsent)} were not, and {len(self._in_doubt)} may have been: "
            f"{reason}",
            sent=self.accepted,
            unsent=_task_ids(unsent),
            in_doubt=self._in_doubt,
            at=error.at,
            fix="resend the tasks in this error's `unsent` and `in_doubt` attributes with the same ids",
        )


class FlowAdmission:
    """Applies an app's flow control to the messages that its publisher sends."""

    def __init__(
        self,
        context: FlowContext,
        rules: TaskLimitResolver,
        dispatcher: PermitDispatcher,
        dependencies: TaskDependencyTracker,
        unique: UniqueTaskCoordinator,
    ) -> None:
        self._context = context
        self._rules = rules
        self._dispatcher = dispatcher
        self._dependencies = dependencies
        self._unique = unique
        self._deadline_s = context.plan.sending.deadline.total_seconds()
        # A file does not stop responding, but a busy machine can keep it locked for seconds.
        is_file = context.store_is_sqlite_file
        self._runner = StoreTimeoutRunner(self._deadline_s * (0.9 if is_file else 0.5), is_file=is_file)
        #: The end of a deadline is left to the broker, which takes the messages if the store does not respond.
        self._broker_share_s = self._deadline_s * (0.1 if is_file else 1 / ATTEMPTS_PER_DEADLINE)
        self._last_position_us = 0
        queues = context.plan.queues.items()
        self.bounded_queues = frozenset(name for name, queue in queues if queue.max_length is not None)
        self._queues_with_blocked: set[str] = set()
        self._next_blocked_check = 0.0

    def add_flow_headers_and_claim_uniqueness(
        self,
        headers: dict[str, Any],
        properties: dict[str, Any],
        unsent: Callable[[str], bool] | None,
        give_up_at: float,
    ) -> tuple[dict[str, Any] | None, CallMerged | None]:
        """Add a call's flow-control headers, and claim it if it is unique."""
        if has_flow_headers_of_another_task(headers):
            for name in CALL_HEADERS:
                headers.pop(name, None)
            return headers, None
        # RabbitMQ would drop an expired message silently. A worker must see it, to release what waits for it.
        properties.pop("expiration", None)
        if wire.PLACE not in headers:
            headers[wire.PLACE] = self._last_position_us = max(
                time.time_ns() // 1000, self._last_position_us + 1
            )
        headers.setdefault(wire.TICKET, permit_ticket_of_task_id(headers["id"]))
        is_new_call = wire.EQUAL in headers and wire.CLAIM not in headers and wire.EDITION not in headers
        if not is_new_call:
            return headers, None
        task = headers["task"]
        headers[wire.EQUAL] += self._context.application_headers.dedup_key_suffix(
            task, headers[wire.EQUAL], headers
        )
        headers[wire.CLAIM] = self._rules.uniqueness_claim_name(
            self._context.policy_for_task(task), task, headers
        )
        headers[wire.EDITION] = 0
        if unsent is None or wire.AFTER in headers or not self._is_store_visible_to_workers([headers]):
            return headers, None
        snapshot = dict(headers)
        try:
            decision = self._run_with_store_deadline(
                lambda: self._unique.request_claim(
                    snapshot, lambda item: unsent(item.task_id), self._deadline_s / 4
                ),
                give_up_at - self._broker_share_s,
            )
        except Exception as error:  # The result backend is involved too. Duplicates still run one at a time.
            emit("flow", "limit.blind", task=task, error=str(error))
            return headers, None
        return _apply_duplicate_decision(decision, headers, properties)

    def release_unsent_calls(self, messages: Sequence[Headers], give_up_at: float) -> None:
        """Release the claims and reservations of calls that were not sent."""

        def release_claims_and_reservations() -> None:
            for headers in messages:
                if wire.CLAIM in headers and not _is_retry_or_deferral(headers):
                    self._unique.remove_unsent_claim(headers)
            for headers in messages:
                self._dispatcher.cancel_reservations(headers, limits_reserved_by_message(headers))

        messages = [headers for headers in messages if wire.CLAIM in headers or wire.RESERVED in headers]
        if messages and self._is_store_visible_to_workers(messages):
            # Both are only hints: the next call takes over an unconfirmed claim, and a reservation expires.
            with suppress(CoordinationError):
                self._run_with_store_deadline(release_claims_and_reservations, give_up_at, len(messages))

    def bounded_queue_has_blocked_tasks(self, messages: Sequence[EncodedMessage], give_up_at: float) -> bool:
        """Return whether one of these messages goes to a queue whose blocked tasks count against its `max_length`."""
        queues = {
            item.queue
            for item in messages
            if item.queue in self.bounded_queues and _may_be_rejected_by_full_queue(item)
        }
        if queues and time.monotonic() >= self._next_blocked_check:
            try:
                # The reader neither creates the store nor imports its driver.
                reader = self._context.steering.reader.get()
                labels = (
                    self._run_with_store_deadline(
                        self._blocked_group_labels, give_up_at - self._broker_share_s
                    )
                    if reader.may_have_permit_queues()
                    else []
                )
                pause_s = _BLOCKED_CHECK_S
            except CeleriacError:
                labels, pause_s = [], _BLOCKED_CHECK_RETRY_S
            self._queues_with_blocked = {self._context.names.parse_group_label(item).queue for item in labels}
            self._next_blocked_check = time.monotonic() + pause_s
        return not queues.isdisjoint(self._queues_with_blocked)

    def publish_or_park_messages(
        self, messages: Sequence[EncodedMessage], delivery: BrokerSendAttempt
    ) -> None:
        """Publish, park or hold each message. See `celeriac.publish.publisher.FlowAdmissionProtocol`."""
        if not self._is_store_visible_to_workers([message.headers for message in messages]):
            delivery.publish(messages)
            return
        held = [message for message in messages if message.headers.get(wire.MERGE) == "held"]
        others = [message for message in messages if message.headers.get(wire.MERGE) != "held"]
        progress = _SendProgress(delivery)
        try:
            routing = self._reserve_permits_and_route(
                self._enforce_queue_max_length(others, progress), progress
            )
            progress.publish(routing.ready)
            self._park_blocked_messages(routing, progress)
            self._confirm_uniqueness_claims(progress)
            self._store_duplicates_in_claims(held, progress)
        except Exception as error:
            self._confirm_uniqueness_claims(progress)
            unsent = progress.unsent_messages(messages)
            self.release_unsent_calls([message.headers for message in unsent], progress.give_up_at)
            if (partly_sent := progress.partial_send_error(error, unsent)) is not None:
                raise partly_sent from error
            raise

    def _reserve_permits_and_route(
        self, messages: Sequence[EncodedMessage], progress: _SendProgress
    ) -> ReadyAndBlockedMessages:
        # The helper thread gets copies, because it may still be changing them after a timeout.
        copies = [message._replace(headers=dict(message.headers)) for message in messages]

        def reserve_permits_in_store() -> ReadyAndBlockedMessages:
            self._dependencies.register_awaited_tasks(copies)
            return self._dispatcher.reserve_permits_and_route(copies)

        try:
            routing = (
                self._run_with_store_deadline(
                    reserve_permits_in_store, progress.give_up_at - self._broker_share_s, len(messages)
                )
                if messages
                else ReadyAndBlockedMessages()
            )
        except CoordinationError as error:
            self._log_store_outage_or_raise(messages, error)
            return ReadyAndBlockedMessages(list(messages))
        for message, copy in zip(messages, copies, strict=True):
            message.headers.update(copy.headers)
        return routing

    def _park_blocked_messages(self, routing: ReadyAndBlockedMessages, progress: _SendProgress) -> None:
        if not routing.blocked:
            return
        messages = [message for message, _ in routing.blocked]
        blocked = [
            blocked._replace(message=with_deduplication_key(blocked.message)) for blocked in routing.blocked
        ]
        is_new = not any(_is_retry_or_deferral(message.headers) for message in messages)
        was_skipping = self._runner.is_skipping
        try:
            handoffs = self._run_with_store_deadline(
                lambda: self._dispatcher.park_blocked_messages(blocked, is_new=is_new),
                progress.give_up_at - self._broker_share_s,
                len(blocked),
            )
        except CoordinationError as error:
            self._log_store_outage_or_raise(messages, error)
            if was_skipping or _is_store_out_of_memory(error):
                progress.publish(messages)
            else:
                # The store may have them after all. With the same keys, the broker accepts only one copy.
                progress.publish([message for message, _ in blocked], in_doubt=True)
        else:
            progress.mark_messages_accepted(messages)
            self._queues_with_blocked.update(message.queue for message in messages)
            if handoffs:
                with suppress(CoordinationError):  # The sweeper completes them.
                    publish = partial(self._dispatcher.publish_released_tasks, handoffs)
                    self._run_with_store_deadline(publish, progress.give_up_at, len(handoffs))

    def _store_duplicates_in_claims(
        self, messages: Sequence[EncodedMessage], progress: _SendProgress
    ) -> None:
        for message in messages:
            copy = message._replace(headers=dict(message.headers))
            try:
                if self._run_with_store_deadline(
                    partial(self._unique.store_duplicate_call_in_claim, copy),
                    progress.give_up_at - self._broker_share_s,
                ):
                    progress.accepted.append(message.headers["id"])
                    self._queues_with_blocked.add(message.queue)
                    continue
                routing = self._reserve_permits_and_route([copy], progress)
            except CoordinationError as error:
                self._log_store_outage_or_raise([message], error)
                message.headers[wire.MERGE] = "claimed"
                progress.publish([message], in_doubt=True)
                progress.pop_newly_accepted_messages()
            else:
                message.headers.update(copy.headers)
                progress.publish(routing.ready)
                self._park_blocked_messages(routing, progress)
                self._confirm_uniqueness_claims(progress)

    def _confirm_uniqueness_claims(self, progress: _SendProgress) -> None:
        def confirm_published_claims() -> None:
            for message in unique:
                self._unique.confirm_published(message)

        unique = [
            message for message in progress.pop_newly_accepted_messages() if wire.EQUAL in message.headers
        ]
        if unique:
            try:
                self._run_with_store_deadline(confirm_published_claims, progress.give_up_at, len(unique))
            except CoordinationError as error:
                emit("flow", "limit.blind", task=unique[0].headers["task"], error=error.message)

    def _enforce_queue_max_length(
        self, messages: Sequence[EncodedMessage], progress: _SendProgress
    ) -> Sequence[EncodedMessage]:
        """Count blocked tasks against their queue's `max_length`. Return the messages that were not spooled."""
        queues = self._context.plan.queues
        new_counts = Counter(message.queue for message in messages if _may_be_rejected_by_full_queue(message))
        for name, count in new_counts.items():
            max_length = queues[name].max_length if name in queues else None
            if max_length is None:
                continue
            ends_at = min(progress.give_up_at, time.monotonic() + self._deadline_s)
            give_up_at = ends_at if queues[name].when_full == "block" else 0
            while (
                length := self._count_blocked_and_ready_tasks(name, ends_at - self._broker_share_s)
            ) + count > max_length and time.monotonic() < give_up_at:
                time.sleep(_FULL_POLL_S)
            if length + count > max_length:
                full = QueueFull(
                    "SEND-022",
                    f'queue "{name}" is full: {length} tasks are ready or blocked, and its max_length is '
                    f"{max_length}. Nothing was sent.",
                    queue=name,
                    fix="send again later, raise the tasks' limits, or raise max_length",
                )
                messages = progress.handle_full_queue(full, messages)
        return messages

    def _count_blocked_and_ready_tasks(self, queue: str, give_up_at: float) -> int:
        def read_task_count() -> int:
            own = [
                label
                for label in self._blocked_group_labels()
                if self._context.names.parse_group_label(label).queue == queue
            ]
            return self._context.permits.count_parked_tasks(own) + (
                self._context.queue_length(queue, as_bounded=True) or 0
            )

        try:
            return self._run_with_store_deadline(read_task_count, give_up_at)
        except CoordinationError:
            return 0  # The broker still enforces the bound on ready tasks.

    def _blocked_group_labels(self) -> list[str]:
        """Return the labels of the plan's groups of blocked tasks."""
        names = self._context.names
        labels = (
            label
            for label in self._context.permits.groups_with_parked_tasks()
            if label.startswith(names.prefix)
        )
        return [label for label in labels if names.parse_group_label(label).kind in REASONS]

    def _is_store_visible_to_workers(self, messages: Sequence[Headers]) -> bool:
        """Return False if the coordination store is a local file that no worker reads."""
        if not self._context.store_may_be_unreachable_for_workers or any(
            wire.BLOCKED in headers for headers in messages
        ):
            return True
        return is_any_worker_sweeping_store(self._context)

    def _log_store_outage_or_raise(
        self, messages: Sequence[EncodedMessage], error: CoordinationError
    ) -> None:
        emit("flow", "limit.blind", task=messages[0].headers["task"], error=error.message)
        if any(wire.BLOCKED in message.headers and not message.headers.get("eta") for message in messages):
            # A deferred task would come straight back to the worker, which sends it with a delay instead.
            raise error

    def _run_with_store_deadline(self, operation: Callable[[], T], give_up_at: float, messages: int = 1) -> T:
        _ = self._context.store  # Importing the driver does not count against the operation's timeout.
        return self._runner.run(operation, give_up_at, messages)


def _apply_duplicate_decision(
    decision: DuplicateCallDecision, headers: dict[str, Any], properties: dict[str, Any]
) -> tuple[dict[str, Any] | None, CallMerged | None]:
    action, task_id, revision, not_after = decision
    if action in ("join", "drop"):
        return None, CallMerged(task_id, is_dropped=action == "drop")
    if wire.MERGE in headers:
        headers[wire.MERGE] = "held" if action == "hold" else "claimed"
    headers[wire.EDITION] = revision
    if time_header_to_epoch_seconds(headers.get("eta")) > not_after:
        headers["eta"] = datetime.fromtimestamp(not_after, UTC).isoformat()
    if task_id == headers["id"]:
        return headers, None
    renamed = {**headers, "id": task_id, wire.TICKET: permit_ticket_of_task_id(task_id)}
    if headers.get("root_id") == headers["id"]:
        renamed["root_id"] = task_id
    properties["correlation_id"] = task_id
    return renamed, CallMerged(task_id)


def _task_ids(messages: Sequence[EncodedMessage]) -> list[str]:
    return [message.task_id or "" for message in messages]


def _is_retry_or_deferral(headers: Headers) -> bool:
    """Return whether a message is a retry, a deferral or a replay of a task that was accepted earlier."""
    return bool(headers.get("retries")) or wire.HELD in headers or wire.GENERATION in headers


def _may_be_rejected_by_full_queue(message: EncodedMessage) -> bool:
    """Return whether a full queue may refuse a message."""
    is_repeated = not str(message.headers.get(wire.ONCE, wire.SEND_ONCE)).startswith(wire.SEND_ONCE)
    return message.is_task and not (is_repeated or _is_retry_or_deferral(message.headers))


def _is_store_out_of_memory(error: CoordinationError) -> bool:
    return "maxmemory" in error.message
