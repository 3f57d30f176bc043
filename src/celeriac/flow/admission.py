"""The sender's side of flow control: merges duplicate calls, then publishes or parks each message.

Nothing is stored that could run before the broker has accepted the rest of the same send. A send that fails therefore
only has to release its claims and reservations. A broker that shares the store's database applies the limits itself:
see `direct`.

If the store is unavailable, messages go to the broker, and the worker applies their limits. But later calls could then
overtake a new `ordered` call, so that one is accepted only with its place in line: see `Publication.request_places`.

A reservation is provisional until its message is stored, so a sender that dies holds up a key only for a while.
The sender confirms it before the call returns, so a call that has returned keeps its turn. If that fails, it confirms
it in the background, and at the latest before it places another ordered call, which would remove a lapsed one.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, TypeVar
from uuid import uuid4

from celery.exceptions import SoftTimeLimitExceeded

from celeriac.coordination.permits import ParkedMessage, Reservation
from celeriac.errors import CeleriacError, CoordinationError, QueueFull
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import canonical_limit_key, is_sequential, key_from_task_arguments
from celeriac.flow.key_names import PERMIT_KINDS, REASONS
from celeriac.flow.merging.claims import DuplicateCallDecision, StoredDuplicate
from celeriac.flow.merging.unique import UniqueTaskCoordinator
from celeriac.flow.messages import (
    assign_own_ticket,
    has_foreign_ticket,
    needs_place,
    permit_ticket_of_task_id,
    ticket_of,
    with_deduplication_key,
)
from celeriac.flow.permits.dispatcher import (
    RESERVATION,
    BlockedMessage,
    PermitDispatcher,
    ReadyAndBlockedMessages,
)
from celeriac.flow.permits.releases import PermitReleaser
from celeriac.flow.permits.worker_limits import is_any_worker_sweeping_store
from celeriac.flow.store_timeout import StoreTimeoutRunner
from celeriac.flow.waits.dependencies import TaskDependencyTracker
from celeriac.message import TaskMessage
from celeriac.message.arguments import OMITTED, follow_path
from celeriac.plan import policy_for
from celeriac.publish.admission import (
    CallMerged,
    HeldCall,
    MessageSender,
    Publication,
    is_subject_to_max_length,
)
from celeriac.publish.batching import body_bytes
from celeriac.publish.errors import NotSent
from celeriac.publish.send import ATTEMPTS_PER_DEADLINE, Send
from celeriac.stores import REDIS_SCHEMES
from celeriac.system.deadlines import allow_for_size, waiting_clock

T = TypeVar("T")
_FULL_POLL_S = 0.1
#: How long a provisional reservation outlasts the deadline of its send.
_CONFIRM_MARGIN_S = 1.0
#: How long a sender assumes that a limit is still full. If it is not, parking a task releases it at once.
_FULL_FOR_S = 0.25
#: After a larger correction, continuing from the last place would put this sender behind all others.
_MAX_CORRECTION_US = 1_000_000
#: How long a sender caches which queues have blocked tasks: normally, and after the store was unavailable.
_BLOCKED_CHECK_S = 0.1
_BLOCKED_CHECK_RETRY_S = 30.0


class FlowAdmission:
    """Applies an app's flow control to the messages that its publishers send. See `publish.admission.Admission`."""

    def __init__(
        self,
        context: FlowContext,
        dispatcher: PermitDispatcher,
        dependencies: TaskDependencyTracker,
        unique: UniqueTaskCoordinator,
        releaser: PermitReleaser,
    ) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._dependencies = dependencies
        self._unique = unique
        self._releaser = releaser
        self._deadline_s = context.plan.sending.deadline.total_seconds()
        # A file does not stop responding, but a busy machine can keep it locked for seconds.
        is_file = context.store_is_sqlite_file
        is_redis = context.plan.coordination.partition(":")[0].partition("+")[0] in REDIS_SCHEMES
        self._runner = StoreTimeoutRunner(
            self._deadline_s * (0.9 if is_file else 0.5), is_file=is_file, has_deadlines=is_redis
        )
        self._broker_share_s = self._deadline_s * (0.1 if is_file else 1 / ATTEMPTS_PER_DEADLINE)
        self._last_position_us = 0
        queues = context.plan.queues.items()
        self.bounded_queues = frozenset(name for name, queue in queues if queue.max_length is not None)
        self._queues_with_blocked: set[str] = set()
        self._next_blocked_check = 0.0
        self._full_limits: set[str] = set()
        self._full_until = 0.0
        #: The tasks that are not imported here, and whose key this process has passed by position.
        self._positional_tasks: set[str] = set()
        self._reported_delayed: set[str] = set()
        #: The reservations of accepted calls whose confirmation has failed.
        self._unconfirmed: set[Reservation] = set()

    def claim(
        self, message: TaskMessage, is_unsent: Callable[[str], bool] | None, send: Send
    ) -> CallMerged | None:
        """Give a message its place in the permit queues, and claim it if it is unique."""
        if has_foreign_ticket(message):
            message.remove_call_headers()
            return None
        # RabbitMQ would drop an expired message silently. A worker must see it, to release what waits for it.
        message.properties.pop("expiration", None)
        if message.place is None:
            offset_s = self._clock_offset_s(send)
            message.place = self._next_place(offset_s)
            if message.until is not None:
                message.until += offset_s
        # A call that has run without a ticket has its turn under the default one.
        is_new = message.ticket is None and not message.is_repeat
        if is_new and message.call and self._context.policy_for_task(message.name).ordered:
            assign_own_ticket(message, message.call)
            self._warn_of_delay(message)
        message.ticket = message.ticket or permit_ticket_of_task_id(message.id)
        if not message.is_awaiting_claim:
            return None
        self._unique.name_claim(message)
        message.revision = 0
        if is_unsent is None or message.after or not self._is_store_visible_to_workers([message]):
            return None
        request = partial(self._unique.request_claim, message.copy(), is_unsent, self._deadline_s / 4)
        was_skipping = self._runner.is_skipping
        try:
            _ = self._context.app.backend  # A claim can read it, and its driver is slow to import too.
            decision = self._run_before_publishing(request, send)
        except SoftTimeLimitExceeded:
            raise
        except Exception as error:  # The result backend is involved too. Duplicates still run one at a time.
            emit("flow", "limit.blind", task=message.name, error=str(error))
            is_in_doubt = isinstance(error, CoordinationError) and not was_skipping
            if is_in_doubt and self._unique.may_give_id_to_newer_calls(message):
                # The store may have recorded the id, and their callers would then get this call's result.
                return _move_to_task(message, str(uuid4()))
            return None
        return _apply_decision(decision, message)

    def needs_place(self, message: TaskMessage) -> bool:
        """Return whether a message is an `ordered` call that may only be accepted together with its place in line."""
        return needs_place(self._context.policy_for_task(message.name), message)

    def _warn_of_delay(self, message: TaskMessage) -> None:
        if message.due_at > time.time() and message.name not in self._reported_delayed:
            self._reported_delayed.add(message.name)
            emit("flow", "flow.order_delayed", task=message.name)

    def key_of_named_call(
        self,
        name: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        sender: MessageSender | None,
        *,
        is_awaited: bool,
    ) -> str | None:
        """Return the key of a call by `send_task` whose order matters, or None to leave its limits to the worker.

        Raises:
            NotSent: If only the coordination store knows the key's position, and it stays unavailable.
        """
        app = self._context.app
        # Reading the tasks would finalize the app.
        policy = (
            self._context.policy_for_task(name) if app.finalized else policy_for(self._context.plan, name)
        )
        joins_sequential_batch = policy.concurrency == 1 and policy.batch is not None and not is_awaited
        if not (is_sequential(policy) or joins_sequential_batch):
            return None
        if not (app.finalized or app.autofinalize):
            return None
        if policy.key is None:
            return ""
        try:
            if getattr(task := app.tasks.get(name), "policy", None) is not None:
                return key_from_task_arguments(task, args, kwargs)
            value = self._key_argument(name, policy.key.partition(".")[0], args, kwargs, sender)
            if (value := follow_path(value, policy.key)) is not OMITTED:
                return canonical_limit_key(app, value)
        except NotSent:
            raise
        except CeleriacError:  # The worker reports a call that arrives without its key.
            pass
        return None

    def _key_argument(
        self,
        name: str,
        parameter: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        sender: MessageSender | None,
    ) -> object:
        """Return the key argument of a task that is not imported here, or `OMITTED` to leave it to the worker."""
        if parameter in kwargs and name not in self._positional_tasks:
            return kwargs[parameter]
        if args:
            self._positional_tasks.add(name)
        position = self._recorded_key_position(name, sender)
        if position is None:
            # Even a call that names its key, which would overtake those that the worker has yet to place.
            return OMITTED
        if position < len(args):
            return kwargs.get(parameter, args[position])
        return kwargs.get(parameter, OMITTED)

    def _recorded_key_position(self, name: str, sender: MessageSender | None) -> int | None:
        if not self._context.policy_for_task(name).ordered:
            return None
        lines = self._context.lines
        if lines.key_position(name) is None and self._is_store_visible_to_workers([]):

            def load(send: Send) -> None:
                self._run_before_publishing(lines.load, send)

            if sender is None:
                load(Send(self._deadline_s))
            else:
                sender.read_with_retries(name, load)
        return lines.key_position(name)

    def forget_outcome(self, task_id: str) -> None:
        """Clear the recorded outcome of a task id that is being sent again. An outage does not fail the send."""
        try:
            self._run(partial(self._dependencies.forget_outcome, task_id), Send(self._broker_share_s))
        except CoordinationError as error:
            emit("flow", "flow.outcome_uncleared", task_id=task_id, error=error.message)

    def join_line(self, message: TaskMessage) -> bool:
        """Put a call in line for the worker that has received it, and return whether it was parked.

        Raises:
            CoordinationError: If the store does not respond in time.
        """
        send = Send(self._deadline_s)
        place = self._next_place(self._clock_offset_s(send))
        handoffs = self._run(partial(self._dispatcher.join_line, message, place), send)
        if handoffs:
            with suppress(CoordinationError):  # The sweeper completes them.
                self._run(partial(self._dispatcher.publish_released_tasks, handoffs), send, len(handoffs))
        return handoffs is not None

    def _clock_offset_s(self, send: Send) -> float:
        if self._context.store_is_sqlite_file:  # Its clock is this host's, and its driver may not be needed.
            return 0.0
        try:
            clock = self._context.clock
        except CeleriacError:  # The next step reports an unusable store, and an unavailable one.
            return 0.0
        if clock.is_stale:
            with suppress(CoordinationError):
                self._run_before_publishing(clock.measure, send)
        return clock.last_offset_s

    def _next_place(self, offset_s: float) -> int:
        """Return the store's time in microseconds. A small correction of the offset does not reorder calls."""
        now_us = time.time_ns() // 1000 + round(offset_s * 1e6)
        last_us = self._last_position_us
        place = now_us
        if 0 <= last_us - now_us < _MAX_CORRECTION_US:
            place = last_us + 1
        self._last_position_us = place
        return place

    def release(self, messages: Sequence[TaskMessage], send: Send) -> None:
        """Release the claims and reservations of calls that were not sent."""

        def release_in_store() -> None:
            for message in messages:
                if message.claim is not None and not message.is_repeat:
                    self._unique.remove_unsent_claim(message)
            cancel_reservations()

        def cancel_reservations() -> None:
            for message in messages:
                self._dispatcher.cancel_unsent_reservations(message)

        messages = [message for message in messages if message.claim is not None or message.reserved]
        if send.keeps_turns:
            messages = [message for message in messages if not self.needs_place(message)]
        if messages and self._is_store_visible_to_workers(messages):
            try:
                self._run(release_in_store, send, len(messages))
            except CoordinationError:
                # The next call takes over an unconfirmed claim, but a reservation would hold up its key.
                if any(message.reserved for message in messages):
                    self._releaser.retry_later(cancel_reservations)

    def has_blocked_tasks(self, messages: Sequence[TaskMessage], send: Send) -> bool:
        """Return whether one of these messages goes to a queue whose blocked tasks count against its `max_length`."""
        queues = self._count_by_bounded_queue(messages).keys()
        if queues and time.monotonic() >= self._next_blocked_check:
            labels = []
            pause_s = _BLOCKED_CHECK_S
            try:
                # The reader does not create the store.
                if self._context.overrides.reader.get().may_have_permit_queues():
                    labels = self._run_before_publishing(self._blocked_group_labels, send)
            except CeleriacError as error:
                emit("flow", "limit.uncounted", queue=min(queues), error=error.message)
                pause_s = _BLOCKED_CHECK_RETRY_S
            self._queues_with_blocked = {self._context.names.parse_group_label(item).queue for item in labels}
            self._next_blocked_check = time.monotonic() + pause_s
        return not queues.isdisjoint(self._queues_with_blocked)

    def admit(self, messages: Sequence[TaskMessage], publication: Publication) -> None:
        """Publish the messages that have their permits, park the others, and store held duplicates in their claims."""
        held = [message for message in messages if message.held_call is not None]
        if not (held or self._is_store_visible_to_workers(messages)):
            publication.publish(messages)
            return
        try:
            self._route([message for message in messages if message.held_call is None], publication)
            for message in held:
                self._hold(message, publication)
        except Exception as error:
            self._confirm_claims(publication)
            unsent = publication.unsent(messages)
            self.release(unsent, publication.send)
            if (partly_sent := publication.partial_error(error, unsent)) is not None:
                raise partly_sent from error
            raise

    def _route(self, messages: Sequence[TaskMessage], publication: Publication) -> None:
        if any(map(self.needs_place, messages)) and publication.follow_spooled_calls(messages):
            self._confirm_claims(publication)
            return
        routing = self._reserve(self._fit_queues(messages, publication), publication)
        try:
            publication.publish(routing.ready)
        finally:
            self._confirm_stored(routing, routing.ready, publication)
        self._queues_with_blocked.update(item.queue for item in routing.ready if item.gate is not None)
        if routing.blocked:
            try:
                self._park(routing, publication)
            finally:
                self._confirm_stored(routing, [message for message, _ in routing.blocked], publication)
        self._confirm_claims(publication)

    def _confirm_stored(
        self, routing: ReadyAndBlockedMessages, messages: Sequence[TaskMessage], publication: Publication
    ) -> None:
        """Confirm the provisional reservations of those messages that were published, parked or spooled."""
        if not routing.provisional:
            return
        stored = Counter(item.id for item in messages) - Counter(
            item.id for item in publication.unsent(messages)
        )
        if reservations := [item for task_id in stored for item in routing.provisional.pop(task_id, ())]:
            confirm = partial(self._confirm_reservations, reservations)
            try:
                self._run_before_publishing(confirm, publication.send, len(reservations))
            except CoordinationError as error:
                emit("flow", "limit.blind", task=messages[0].name, error=error.message)
                self._unconfirmed.update(reservations)
                self._releaser.retry_later(self._repeat_failed_confirmations)

    def _repeat_failed_confirmations(self) -> None:
        if reservations := list(self._unconfirmed):
            self._confirm_reservations(reservations)
            self._unconfirmed.difference_update(reservations)

    def _confirm_reservations(self, reservations: Sequence[Reservation]) -> None:
        self._context.permits.confirm_reservations(reservations, RESERVATION)

    def _reserve(self, messages: Sequence[TaskMessage], publication: Publication) -> ReadyAndBlockedMessages:
        """Reserve permits for messages. If the store is unavailable, they are sent otherwise, and none is returned."""

        def reserve_in_store() -> tuple[ReadyAndBlockedMessages, list[TaskMessage]]:
            if has_ordered_call:
                self._repeat_failed_confirmations()
            # The helper thread works on copies, because it may still be changing them after a timeout.
            copies = [message.copy() for message in messages]
            self._dependencies.register_awaited_tasks(copies)
            routing = self._dispatcher.reserve_permits_and_route(
                copies, full=full, uses_gates=True, confirm_within=_time_to_confirm(send, has_ordered_call)
            )
            return routing, copies

        if not messages:
            return ReadyAndBlockedMessages()
        send = publication.send
        full = self._full_limits if time.monotonic() < self._full_until else ()
        has_ordered_call = any(map(self.needs_place, messages))
        if has_ordered_call:
            request = partial(self._run_for_place, reserve_in_store, send, len(messages))
            with self._cancelling_unanswered_reservations(messages, publication):
                reply = publication.request_places(messages, request)
        else:
            was_skipping = self._runner.is_skipping
            try:
                reply = self._run_before_publishing(reserve_in_store, send, len(messages))
            except CoordinationError as error:
                _report_outage(messages, error)
                self._publish_without_reservations(messages, publication, is_in_doubt=not was_skipping)
                reply = None
        if reply is None:
            return ReadyAndBlockedMessages()
        routing, copies = reply
        for message, copy in zip(messages, copies, strict=True):
            message.headers.update(copy.headers)
        return routing

    @contextmanager
    def _cancelling_unanswered_reservations(
        self, messages: Sequence[TaskMessage], publication: Publication
    ) -> Iterator[None]:
        """If the block raises, make `release` cancel the reservations of a request whose reply may have been lost."""
        try:
            yield
        except Exception:
            # A late cancellation could remove the reservation that the next send of a stored message has made.
            if publication.send.is_stored:
                raise
            for message in publication.unsent(messages):
                self._dispatcher.assume_reserved(message)
            raise

    def _publish_without_reservations(
        self, messages: Sequence[TaskMessage], publication: Publication, *, is_in_doubt: bool
    ) -> None:
        if not is_in_doubt:
            publication.publish(messages)
            return
        with self._cancelling_unanswered_reservations(messages, publication):
            publication.publish(messages)
        # If the store has made reservations, these tasks keep their turn.
        copies = [message.copy() for message in messages]
        for copy in copies:
            self._dispatcher.assume_reserved(copy)
        if reservations := [
            Reservation(limit, ticket_of(copy)) for copy in copies for limit in copy.reserved
        ]:
            self._releaser.settle_later(partial(self._confirm_reservations, reservations))

    def _park(self, routing: ReadyAndBlockedMessages, publication: Publication) -> None:
        send = publication.send
        messages = [message for message, _ in routing.blocked]
        blocked = [
            BlockedMessage(with_deduplication_key(message, is_key_unused=True), limit)
            for message, limit in routing.blocked
        ]
        is_new = not any(message.is_repeat for message in messages)
        # Only the write may put the messages in doubt. A batch has a key of its own, so its calls would run twice.
        park = partial(self._dispatcher.store_blocked_messages, blocked, is_new=is_new)
        if any(map(self.needs_place, messages)):
            handoffs = self._park_in_place(park, blocked, publication)
        else:
            handoffs = self._park_or_publish(park, messages, blocked, publication)
        if handoffs is None:
            return
        publication.accept(messages)
        self._queues_with_blocked.update(message.queue for message in messages)
        self._remember_full_limits(blocked, handoffs)
        # Parking at a concurrency limit releases nothing further.
        if any(limit.kind not in PERMIT_KINDS for _, limit in blocked):
            with suppress(CoordinationError):  # The sweeper repeats this.
                release = partial(self._dispatcher.release_after_parking, blocked)
                handoffs += self._run(release, send, len(blocked))
        if handoffs:
            with suppress(CoordinationError):  # The sweeper completes them.
                publish = partial(self._dispatcher.publish_released_tasks, handoffs)
                self._run(publish, send, len(handoffs))

    def _park_in_place(
        self,
        park: Callable[[], list[ParkedMessage]],
        blocked: Sequence[BlockedMessage],
        publication: Publication,
    ) -> list[ParkedMessage] | None:
        """Park ordered calls, and return the hand-offs, or None if the calls were spooled instead."""

        def request() -> list[ParkedMessage]:
            try:
                with allow_for_size(body_bytes(copies)):
                    return self._run_for_place(park, publication.send, len(blocked))
            except CoordinationError as error:
                if not _is_out_of_memory(error):
                    publication.send.in_doubt = True
                raise

        # The store may have them after all, so the spool needs the same keys. It must also ask for all limits again.
        copies = [message.copy() for message, _ in blocked]
        for copy in copies:
            copy.reserved = []
        return publication.request_places(copies, request)

    def _park_or_publish(
        self,
        park: Callable[[], list[ParkedMessage]],
        messages: Sequence[TaskMessage],
        blocked: Sequence[BlockedMessage],
        publication: Publication,
    ) -> list[ParkedMessage] | None:
        """Park messages, and return the hand-offs, or None if the messages went to the broker instead."""
        was_skipping = self._runner.is_skipping
        try:
            with allow_for_size(body_bytes(messages)):
                return self._run_before_publishing(park, publication.send, len(messages))
        except CoordinationError as error:
            _report_outage(messages, error)
            if was_skipping or _is_out_of_memory(error):
                publication.publish(messages)
            else:
                # The store may have them after all. With the same keys, the broker accepts only one copy.
                publication.publish([message for message, _ in blocked], in_doubt=True)
            return None

    def _remember_full_limits(
        self, parked: Sequence[BlockedMessage], handoffs: Sequence[ParkedMessage]
    ) -> None:
        """Let the next sends park their tasks without first asking for a reservation that they would not get."""
        if (now := time.monotonic()) >= self._full_until:
            self._full_limits = set()
            self._full_until = now + _FULL_FOR_S
        self._full_limits.update(item.limit.name for item in parked)
        self._full_limits.difference_update(item.limit for item in handoffs)

    def _hold(self, message: TaskMessage, publication: Publication) -> None:
        """Store a duplicate call in its claim. If that fails, the call leaves the task whose id it was given."""
        while message.merge == "held":
            store = partial(self._unique.store_duplicate_call_in_claim, message.copy())
            try:
                with allow_for_size(len(message.body)):
                    stored = self._run_before_publishing(store, publication.send)
            except CoordinationError as error:
                _report_outage([message], error)
                with publication.doubting(message):
                    self._claim_again(message, publication.send, may_merge=False)
                publication.publish([message], in_doubt=True)
                publication.take_accepted()  # It has no claim to confirm.
                return
            if stored is not None:
                self._accept_stored_duplicate(message, stored, publication)
                return
            self._claim_again(message, publication.send, may_merge=publication.send.store_left_s > 0)
        self._route([message], publication)

    def _claim_again(self, message: TaskMessage, send: Send, *, may_merge: bool) -> None:
        call: HeldCall = message.held_call
        call.reset(message)
        self.claim(message, (lambda _: False) if may_merge else None, send)
        if message.merged_into is None:
            call.encode(message, send)
        else:  # A task's own next run is neither joined nor dropped.
            self._claim_again(message, send, may_merge=False)

    def _accept_stored_duplicate(
        self, message: TaskMessage, stored: StoredDuplicate, publication: Publication
    ) -> None:
        publication.accept([message])
        publication.take_accepted()  # Only a message that has been published is confirmed.
        self._queues_with_blocked.add(message.queue)
        if stored.needs_marker:
            announce = partial(self._unique.announce_stored_duplicate, message, stored)
            try:
                with allow_for_size(len(message.body)):
                    self._run(announce, publication.send)
            except SoftTimeLimitExceeded:
                raise
            except Exception as error:  # The broker may be involved too. The call is safe in its claim.
                emit("flow", "limit.unsent", task_id=message.id, limit=message.claim, error=str(error))

    def _confirm_claims(self, publication: Publication) -> None:
        def confirm_in_store() -> None:
            for message in unique:
                self._unique.confirm_published(message)

        unique = [message for message in publication.take_accepted() if message.identity is not None]
        if unique:
            try:
                self._run(confirm_in_store, publication.send, len(unique))
            except CoordinationError as error:
                emit("flow", "limit.blind", task=unique[0].name, error=error.message)

    def _fit_queues(self, messages: Sequence[TaskMessage], publication: Publication) -> Sequence[TaskMessage]:
        """Count blocked tasks against their queue's `max_length`. Return the messages that were not spooled."""
        if not self.bounded_queues:
            return messages
        send = publication.send
        for name, count in self._count_by_bounded_queue(messages).items():
            queue = self._context.plan.queues[name]
            max_length = queue.max_length or 0
            if count > max_length:
                messages = publication.handle_full_queue(_too_small_error(name, count, max_length), messages)
                continue
            while (length := self._count_tasks(name, send)) + count > max_length:
                if queue.when_full == "block" and send.has_time_for(0):
                    send.pause(_FULL_POLL_S)
                    continue
                full = QueueFull(
                    "SEND-022",
                    f'queue "{name}" is full: {length} tasks are ready or blocked, and its max_length is '
                    f"{max_length}, which leaves no room for {count} more.",
                    queue=name,
                    fix="send again later, raise the tasks' limits, or raise max_length",
                ).ending_with("Nothing was sent.")
                messages = publication.handle_full_queue(full, messages)
                break
        return messages

    def _count_by_bounded_queue(self, messages: Sequence[TaskMessage]) -> Counter[str]:
        bounded = [message for message in messages if message.queue in self.bounded_queues]
        return Counter(message.queue for message in bounded if is_subject_to_max_length(message))

    def _count_tasks(self, queue: str, send: Send) -> int:
        def count_blocked_and_ready() -> int:
            names = self._context.names
            own = [
                label
                for label in self._blocked_group_labels()
                if names.parse_group_label(label).queue == queue
            ]
            ready = self._context.queue_length(queue, as_bounded=True) or 0
            return self._context.permits.count_parked_tasks(own) + ready

        try:
            return self._run_before_publishing(count_blocked_and_ready, send)
        except CoordinationError as error:
            emit("flow", "limit.uncounted", queue=queue, error=error.message)
            return 0  # The broker still enforces the bound on ready tasks.

    def _blocked_group_labels(self) -> list[str]:
        names = self._context.names
        return [
            label
            for label in self._context.permits.groups_with_parked_tasks()
            if label.startswith(names.prefix) and names.parse_group_label(label).kind in REASONS
        ]

    def _is_store_visible_to_workers(self, messages: Sequence[TaskMessage]) -> bool:
        """Return False if the coordination store is a local file that no worker reads."""
        return (
            not self._context.store_may_be_unreachable_for_workers
            or any(message.blocked for message in messages)
            or is_any_worker_sweeping_store(self._context)
        )

    def _run_before_publishing(self, operation: Callable[[], T], send: Send, messages: int = 1) -> T:
        """Leave the end of the deadline to the broker, which takes the messages if the store does not respond."""
        return self._run(operation, send, messages, kept_s=self._broker_share_s)

    def _run_for_place(self, operation: Callable[[], T], send: Send, messages: int) -> T:
        """Ask the store even after a recent timeout, unless the messages can wait where they are stored."""
        return self._run(operation, send, messages, may_skip=send.is_stored)

    def _run(
        self,
        operation: Callable[[], T],
        send: Send,
        messages: int = 1,
        *,
        kept_s: float = 0.0,
        may_skip: bool = True,
    ) -> T:
        _ = self._context.store  # Importing the driver does not count against the deadline.
        started_at = waiting_clock()
        try:
            return self._runner.run(operation, send.store_left_s - kept_s, messages, may_skip=may_skip)
        finally:
            send.count_store_wait(waiting_clock() - started_at)


def _time_to_confirm(send: Send, has_ordered_call: bool) -> timedelta:
    """Return for how long a send's reservations are provisional."""
    if send.keeps_turns:
        return timedelta()
    if has_ordered_call:
        # The store may fail after the call is published, and the confirmation must not come too late then.
        return RESERVATION
    return min(timedelta(seconds=max(send.store_left_s, 0.0) + _CONFIRM_MARGIN_S), RESERVATION)


def _too_small_error(queue: str, count: int, max_length: int) -> QueueFull:
    return QueueFull(
        "SEND-022",
        f'queue "{queue}" can never take these {count} tasks: they are admitted together, '
        f"and its max_length is {max_length}.",
        queue=queue,
        fix=f"send at most {max_length} tasks at a time, or raise max_length",
    ).ending_with("Nothing was sent.")


def _is_out_of_memory(error: CoordinationError) -> bool:
    return "maxmemory" in error.message


def _apply_decision(decision: DuplicateCallDecision, message: TaskMessage) -> CallMerged | None:
    action, task_id, revision, not_after = decision
    if action in ("join", "drop"):
        message.merged_into = task_id
        return CallMerged(task_id, is_dropped=action == "drop")
    if message.merge is not None:
        message.merge = "held" if action == "hold" else "claimed"
    message.revision = revision
    if message.due_at > not_after:
        message.headers["eta"] = datetime.fromtimestamp(not_after, UTC).isoformat()
    return None if task_id == message.id else _move_to_task(message, task_id)


def _move_to_task(message: TaskMessage, task_id: str) -> CallMerged:
    call = TaskMessage(headers=message.headers)
    message.change_id(task_id)
    message.ticket = permit_ticket_of_task_id(task_id)
    call.merged_into = task_id
    return CallMerged(task_id)


def _report_outage(messages: Sequence[TaskMessage], error: CoordinationError) -> None:
    emit("flow", "limit.blind", task=messages[0].name, error=error.message)
    if any(message.blocked and not message.due_at for message in messages):
        # A deferred task would come straight back to the worker, which sends it with a delay instead.
        raise error
