"""The `PendingStore` adapter for a broker, built on its `BrokerAdmin` and its channel."""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, NamedTuple

from kombu.entity import Queue
from kombu.exceptions import KombuError
from kombu.message import Message
from msgspec.structs import replace
lazy from celery import Celery

from celeriac.app.pending_stores.revoking import ConsumedMessage, FetchedKombuMessage, make_revoke_callback
from celeriac.app.pending_stores.transfer import move_messages_between_brokers
from celeriac.errors import CeleriacError
from celeriac.message import TaskMessage
from celeriac.pending import (
    PendingCount,
    PendingState,
    PendingTask,
    Revoke,
    StoredMessage,
    TaskFilter,
    UnsupportedOperation,
)
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.runtime import System, runtime_of
from celeriac.transports.admin import (
    DEFERRAL_REASONS,
    DELAYED,
    BrokerAdmin,
    DeferralReason,
    DeferredMessageCount,
    MessageLocation,
    QueueState,
    is_control_or_event_queue,
    name_consumer_after_its_worker,
)
from celeriac.transports.generic import broker_unreachable_error, summarize_error
from celeriac.transports.payload import eta_if_in_future
from celeriac.transports.registry import load_driver, open_admin
from celeriac.transports.settings import BrokerSettings

_TIMEOUT_S = 10.0
#: How long a message that is marked as revoked stays hidden from workers while its result is stored.
_HIDE_REVOKED_FOR_S = 30.0
_FETCH_SIZE = 100
#: Allows for the delayed tasks that become due during a listing, and for those that an estimate has missed.
_DUE_MARGIN = 10_000
_STATES: dict[str, PendingState] = {
    "ready": "ready",
    "delayed": "scheduled",
    "fetched": "reserved",
    "running": "running",
}


class PurgeCounts(NamedTuple):
    """The tasks that a purge has recorded as revoked, and the other messages that it has deleted."""

    revoked: int
    deleted: int


class BrokerPendingStore:
    """The task queues of a broker. Only `export` includes the queue of unrecorded dead letters.

    Attributes:
        queue_states: The state of each queue, including the dead-letter queue, as of the last call to `count`. Its
            `delayed` excludes the deferred tasks, which are blocked.
    """

    name = "broker"
    states: tuple[PendingState, ...] = ("scheduled", "ready", "reserved", "running")

    def __init__(self, system: System) -> None:
        self._plan = system.plan
        self._system = system
        self._capabilities = capabilities_of(system.plan.broker)
        self._admin: BrokerAdmin | None = None
        self.queue_states: dict[str, QueueState] = {}

    @property
    def admin(self) -> BrokerAdmin:
        """The broker's admin, which `close` closes."""
        if self._admin is None:
            self._admin = open_admin(BrokerSettings.from_plan(self._plan))
        return self._admin

    @property
    def can_identify_deferred_tasks(self) -> bool:
        """Whether the broker distinguishes tasks deferred by a rate limit or circuit breaker from ETA tasks."""
        return self._capabilities.withdraws

    def close(self) -> None:
        admin, self._admin = self._admin, None
        if admin is not None:
            admin.close()

    def count(self) -> Sequence[PendingCount]:
        self.queue_states = {
            name: _subtract_deferred_from_delayed(item) for name, item in self._read_queue_states().items()
        }
        counts = []
        for name, queue in self.queue_states.items():
            if name == self._plan.letters.queue:
                continue
            counts.append(PendingCount(queue=name, state="scheduled", count=queue.delayed, due=queue.due))
            if name != DELAYED:
                counts += [
                    PendingCount(
                        queue=name, state="ready", count=queue.ready, oldest_age_s=queue.oldest_age_s
                    ),
                    PendingCount(queue=name, state="reserved", count=queue.unacked, due=queue.abandoned),
                    *(_deferrals_to_pending_count(name, deferrals) for deferrals in queue.deferred),
                ]
        return [replace(count, is_estimated=self.queue_states[count.queue].is_estimated) for count in counts]

    def find(self, task_id: str) -> PendingTask | None:
        if not self.admin.is_searchable:
            raise self._unsupported_operation_error("search its queues")
        location = self._locate(task_id)
        if location is None:
            return None
        consumer = location.consumer and name_consumer_after_its_worker(location.consumer)
        is_waiting = location.state == "delayed" and (location.due_at or 0) > time.time()
        reason = _deferral_reason_from_header(location.message.blocked) if is_waiting else None
        return PendingTask.from_message(
            location.message,
            "blocked" if reason else _STATES[location.state],
            self.name,
            id=task_id,
            task=location.task,
            queue=location.queue,
            reason=reason,
            sent_at=location.sent_at,
            due_at=location.due_at,
            position=location.ahead,
            worker=consumer.name if consumer else None,
            worker_host=consumer.host if consumer else None,
            worker_pid=consumer.pid if consumer else None,
            crashes=location.deliveries,
        )

    def _locate(self, task_id: str) -> MessageLocation | None:
        location = self.admin.find(task_id)
        letters = self._plan.letters.queue
        if location is None or location.queue != letters:
            return location
        # The dead letter may belong to another call or message with this id.
        others = (queue.name for queue in self.admin.queues() if queue.name != letters)
        return next(filter(None, (self.admin.find(task_id, name) for name in others)), None)

    def scan(
        self, selection: TaskFilter, queue: str | None = None, states: Collection[PendingState] | None = None
    ) -> Iterator[PendingTask]:
        if not self._capabilities.withdraws:
            raise self._unsupported_operation_error("search its queues")
        only_delayed = states is not None and "ready" not in states
        only_blocked = only_delayed and "scheduled" not in (states or ())
        if only_blocked:
            nonempty_queues = [item for item in self._nonempty_queues(None) if item.deferred]
        else:
            nonempty_queues = self._nonempty_queues(queue)
        if queue is not None:
            nonempty_queues = [item for item in nonempty_queues if item.name == queue]
        if not nonempty_queues:
            return
        with self._open_channel(BrokerSettings.from_plan(self._plan)) as channel:
            for state in nonempty_queues:
                tasks: Iterator[PendingTask] = (
                    self._to_pending_task(message)
                    for messages in channel.hide_and_revoke_matching([state.name], selection, None)
                    for message in messages
                )
                # Stop at the last task that is wanted, instead of reading those that follow.
                if only_delayed and state.is_estimated:
                    tasks = _until_ready_tasks(tasks, 2 * state.due + _DUE_MARGIN)
                elif only_blocked:
                    blocked = (task for task in tasks if task.state == "blocked")
                    tasks = islice(blocked, sum(deferrals.count for deferrals in state.deferred))
                elif only_delayed:
                    delayed = (task for task in tasks if task.state != "ready")
                    not_yet_due = (state.delayed or 0) - state.due
                    tasks = islice(delayed, not_yet_due)
                yield from tasks

    def messages(self, queue: str | None = None) -> Iterator[StoredMessage]:
        if not self._capabilities.withdraws:
            raise self._unsupported_operation_error("read messages without consuming them")
        names = [state.name for state in self._nonempty_queues(queue)]
        if not names:
            return
        with self._open_channel(BrokerSettings.from_plan(self._plan)) as channel:
            for messages in channel.hide_and_revoke_matching(names, TaskFilter(), None):
                for message in messages:
                    yield FetchedKombuMessage.of(message, message.delivery_info["routing_key"])

    def remove(self, selection: TaskFilter, queue: str | None, revoke: Revoke) -> Iterator[Sequence[str]]:
        if not self._capabilities.withdraws:
            yield from self._remove_tasks_by_consuming_queue(selection, queue, revoke)
            return
        names = [state.name for state in self._nonempty_queues(queue)]
        if not names:
            return
        with self._open_channel(BrokerSettings.from_app(self._system.app, self._plan)) as channel:
            for messages in channel.hide_and_revoke_matching(
                names, selection, time.time() + _HIDE_REVOKED_FOR_S
            ):
                if messages:
                    revoked = revoke(
                        [
                            FetchedKombuMessage.of(message, message.delivery_info["routing_key"])
                            for message in messages
                        ]
                    )
                    channel.delete_hidden_messages(
                        [message for message in messages if message.headers["id"] in revoked]
                    )
                    # The messages that were not deleted are marked, so a worker will discard them.
                    yield [message.headers["id"] for message in messages]

    def export(self, target: Celery) -> Iterator[Mapping[str, int]]:
        target_plan = runtime_of(target).plan
        if _absolute_broker_url(target_plan) == _absolute_broker_url(self._plan):
            return
        queues = self._read_queue_states().values()
        # Consuming from a queue also recovers the messages that dead workers have left reserved.
        names = [
            queue.name
            for queue in queues
            if queue.name != DELAYED and (queue.ready or queue.delayed or queue.unacked)
        ]

        def count_movable() -> int:
            # The other brokers give up a delayed message only when it is due.
            moves_delayed = self._capabilities.withdraws
            return sum(
                state.ready + ((state.delayed or 0) if moves_delayed else 0)
                for state in self.admin.queues(names)
            )

        if names:
            yield from move_messages_between_brokers(self._system.app, target, names, count_movable)

    def purge_queue(self, queue: str) -> PurgeCounts:
        """Delete a queue's remaining messages.

        This is for messages that `remove` leaves: those that are not tasks, those that this process cannot
        decode, and all messages of a broker that does not support `remove`. Only SQS shows them first, so that its
        tasks can be revoked.
        """
        remaining = sum(state.ready + (state.delayed or 0) for state in self._nonempty_queues(queue))
        # The counts of SQS are approximate.
        if not (remaining or self._capabilities.hides_delayed):
            return PurgeCounts(revoked=0, deleted=0)
        app = self._system.app
        with self._open_channel(BrokerSettings.from_app(app, self._plan)) as channel:
            if self._capabilities.hides_delayed and self._capabilities.is_ours:
                return _revoke_and_purge_ready_tasks(channel, queue, make_revoke_callback(app))
            purged = int(channel.queue_purge(queue) or 0)
        if not self._capabilities.is_ours:
            # kombu's own SQS transport returns the sum of ten counts.
            purged = min(purged, remaining)
        return PurgeCounts(revoked=0, deleted=purged)

    def _remove_tasks_by_consuming_queue(
        self, selection: TaskFilter, queue: str | None, revoke: Revoke
    ) -> Iterator[Sequence[str]]:
        """Remove tasks by fetching them. This cannot filter, because requeueing counts as a failed delivery."""
        if selection != TaskFilter(spared=selection.spared) or not self._capabilities.hands_out:
            raise self._unsupported_operation_error("remove individual tasks from its queues")
        for state in self._nonempty_queues(queue):
            with self._open_channel(BrokerSettings.from_app(self._system.app, self._plan)) as channel:
                yield from _fetch_and_revoke_queued_tasks(
                    Queue(state.name, channel=channel), state.ready, revoke
                )
        if DELAYED in self._read_queue_states():
            raise self._unsupported_operation_error("remove scheduled tasks")

    def _read_queue_states(self) -> dict[str, QueueState]:
        return {
            state.name: state for state in self.admin.queues() if not is_control_or_event_queue(state.name)
        }

    def _nonempty_queues(self, queue: str | None) -> list[QueueState]:
        """Return the task queues that contain unreserved messages."""
        states = self.admin.queues(None if queue is None else [queue])
        return [
            state
            for state in states
            if (state.ready or state.delayed)
            and state.name not in (self._plan.letters.queue, DELAYED)
            and not is_control_or_event_queue(state.name)
        ]

    def _to_pending_task(self, message: Message) -> PendingTask:
        task = TaskMessage.without_body(
            message.headers, message.properties, message.delivery_info["routing_key"]
        )
        due = eta_if_in_future(task.headers, time.time())
        sent = task.sent or load_driver(self._capabilities).sent_time(message)
        reason = None if due is None else _deferral_reason_from_header(task.blocked)
        state: PendingState = "ready" if due is None else "blocked" if reason else "scheduled"
        sent_at = float(sent) if isinstance(sent, int | float) else None
        ready_at = (max(sent_at or 0.0, task.due_at) or None) if due is None else None
        return PendingTask.from_message(
            task, state, self.name, reason=reason, sent_at=sent_at, due_at=due, ready_at=ready_at
        )

    @contextmanager
    def _open_channel(self, settings: BrokerSettings) -> Iterator[Any]:
        connection = settings.create_connection(_TIMEOUT_S)
        errors = (KombuError, OSError, *connection.connection_errors, *connection.channel_errors)
        try:
            connection.ensure_connection(max_retries=0)
            with connection, connection.channel() as channel:
                yield channel
        except CeleriacError:
            raise
        except errors as error:
            with suppress(*errors):
                connection.collect(_TIMEOUT_S)
            raise broker_unreachable_error(self._plan.broker, summarize_error(error)) from error

    def _unsupported_operation_error(self, action: str) -> UnsupportedOperation:
        return UnsupportedOperation(
            "BROKER-641",
            f"{self._capabilities.name} provides no way to {action}.",
            fix="cancel tasks by id, or empty a queue with `celeriac purge`",
        )


def _until_ready_tasks(tasks: Iterator[PendingTask], max_due: int) -> Iterator[PendingTask]:
    """Yield the delayed tasks with which a listing begins. Up to `max_due` of them are listed as ready."""
    for task in tasks:
        if task.state != "ready":
            yield task
        elif (max_due := max_due - 1) < 0:
            return


def _deferral_reason_from_header(header: object) -> DeferralReason | None:
    return next((reason for reason in DEFERRAL_REASONS if reason == header), None)


def _subtract_deferred_from_delayed(queue: QueueState) -> QueueState:
    deferred = sum(deferrals.count for deferrals in queue.deferred)
    return replace(queue, delayed=max((queue.delayed or 0) - deferred, 0)) if deferred else queue


def _deferrals_to_pending_count(queue: str, deferrals: DeferredMessageCount) -> PendingCount:
    sent_at = deferrals.first_sent_at
    age_s = None if sent_at is None else max(time.time() - sent_at, 0.0)
    return PendingCount(
        queue=queue, state="blocked", reason=deferrals.reason, count=deferrals.count, oldest_age_s=age_s
    )


def _absolute_broker_url(plan: Plan) -> str:
    return BrokerSettings(plan.broker, plan.folder).url_with_absolute_path


def _fetch_and_revoke_queued_tasks(queue: Any, limit: int, revoke: Revoke) -> Iterator[Sequence[str]]:
    skipped = []
    for start in range(0, limit, _FETCH_SIZE):
        replies = [queue.get() for _ in range(min(_FETCH_SIZE, limit - start))]
        messages = [message for message in replies if message is not None]
        revoked = revoke(
            [ConsumedMessage.of(message, queue.name) for message in filter(_is_task_message, messages)]
        )
        skipped += [message for message in messages if not message.acknowledged]
        if revoked:
            yield list(revoked)
        if len(messages) < len(replies):
            break
    for message in skipped:
        message.requeue()


def _revoke_and_purge_ready_tasks(channel: Any, queue: str, revoke: Revoke) -> PurgeCounts:
    revoked: list[str] = []

    def revoke_tasks(messages: list[Message]) -> None:
        tasks = [FetchedKombuMessage.of(message, queue) for message in filter(_is_task_message, messages)]
        revoked.extend(revoke(tasks))

    purged = channel.purge_ready(queue, revoke_tasks)
    return PurgeCounts(revoked=len(revoked), deleted=purged - len(revoked))


def _is_task_message(message: Message) -> bool:
    return all(isinstance((message.headers or {}).get(name), str) for name in ("task", "id"))
