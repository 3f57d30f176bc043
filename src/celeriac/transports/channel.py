"""The base class for channels that consume under a lease."""

from __future__ import annotations

import threading
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from celeriac.compat.python import cached_property
from celeriac.compat.transports import Channel
from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.transports.driver import HELD, TAKEN, LeaseStatus
from celeriac.transports.order import QueueOrder
from celeriac.transports.payload import MalformedEnvelope
from celeriac.transports.unacked import AckingChannel, UnackedMessageTracker

if TYPE_CHECKING:
    from _typeshed import HasFileno


class LeasingChannel(AckingChannel, Channel):
    """A kombu channel mixin that holds fetched messages under a lease, so that they are requeued if the process dies.

    It must precede kombu's virtual channel in the list of base classes.

    It extends AMQP with `mark_started` (see docs/architecture.md), and any thread may acknowledge or reject.
    """

    has_thread_safe_acks = True
    QoS: Any = UnackedMessageTracker

    active_queues: Any
    _delivery: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._no_ack_queues: set[str] = set()
        self._last_consumer_id = ""
        #: The tags of the messages that were held when the lease expired, and of those that were then requeued.
        self._doubtful: set[str] = set()
        self._taken: set[str] = set()

    # Implemented by drivers.

    @abstractmethod
    def _fetch_one(self, queue: str, *, no_ack: bool) -> Any:
        """Fetch one message, or return None if the queue is empty."""

    @abstractmethod
    def dead_letter(self, item: Any, why: str) -> None:
        """Dead-letter a malformed message."""

    @abstractmethod
    def _take_dead_consumer_messages(self, consumer: str) -> Iterable[tuple[str, Any]]:
        """Return a dead consumer's messages with their delivery tags, oldest first."""

    @abstractmethod
    def find_requeued(self, delivery_tags: Collection[str]) -> dict[str, bool]:
        """Return whether each message of an expired lease was requeued, leaving out those that are still held.

        A message that the server has lost was not requeued. Its running task is the only copy, and must finish.
        """

    # Implemented by drivers for the parent of the `processes` executor, which acts for its slots.

    def takeover_guard(self) -> HasFileno | None:
        """Return a lock that reserves this consumer's messages for its holder, or None if the lease does that."""
        return None

    @abstractmethod
    def end_dead_consumer_lease(self, consumer: str) -> None:
        """End a dead consumer's lease, after `take_over_dead_consumer_messages`."""

    @abstractmethod
    def renew_other_consumer_lease(self, consumer: str, running: str) -> bool:
        """Extend the lease of another process on this host. Return False if it has expired.

        `running` is the delivery tag of the task that the process is running, which it may be too busy to report.
        """

    @abstractmethod
    def requeue_other_consumer_prefetched(self, undelivered: Sequence[tuple[str, str]]) -> None:
        """Requeue another process's prefetched messages, by queue and delivery tag, if it still holds them."""

    # Consuming.

    @property
    def lease(self) -> Any:
        """This process's lease on its fetched messages, or None if it has not started consuming."""
        return self.connection.lease if self.connection is not None else None

    @cached_property
    def queue_order(self) -> QueueOrder:
        """The order in which this channel consumes its queues."""
        return QueueOrder(self.connection.client.transport_options or {})

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[..., Any], consumer_tag: str, **kwargs: Any
    ) -> None:
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        if no_ack:
            self._no_ack_queues.add(queue)
        self.connection.take_lease(self).register_queue(queue)
        self._last_consumer_id = self._last_consumer_id or self.consumer_id
        self._delivery.request_fetch()

    def basic_cancel(self, consumer_tag: str) -> None:
        queue = self.queue_of_consumer_tag(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue is not None and queue not in self.consumed_queue_names:
            self._stop_consuming(queue)

    def _stop_consuming(self, queue: str) -> None:
        self._delivery.drop_surplus_control_replies(queue)
        self._delivery.requeue_all_prefetched()
        self._no_ack_queues.discard(queue)
        if self.lease is not None:
            self.lease.unregister_queue(queue)

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        self.connection.take_lease(self)
        self._last_consumer_id = self._last_consumer_id or self.consumer_id
        while (item := self._fetch_one(queue, no_ack=no_ack)) is not None:
            message = self._to_kombu_message(item)
            if message is not None:
                if not no_ack:
                    self.qos.append(message, message.delivery_tag)
                return message
        return None

    def _to_kombu_message(self, item: Any) -> Any:
        """Return a kombu message, or None if the item was dropped, delayed or dead-lettered instead."""
        try:
            payload = self._delivery.payload_if_deliverable(item)
        except MalformedEnvelope as malformed:
            self.dead_letter(item, str(malformed))
            return None
        return None if payload is None else self.Message(payload, channel=self)

    def consumed_queues_by_ack_mode(self) -> tuple[list[str], list[str]]:
        """Return the queues that are consumed with acknowledgements, in fetch order, and those consumed without."""
        queues = self.queue_order.queues_in_fetch_order(self.active_queues)
        return (
            [queue for queue in queues if queue not in self._no_ack_queues],
            [queue for queue in queues if queue in self._no_ack_queues],
        )

    def has_only_no_ack_queues(self) -> bool:
        """Return whether all queues are consumed without acknowledgements."""
        return bool(self._no_ack_queues) and self._no_ack_queues.issuperset(self.active_queues)

    # Called by the event loop.

    def receive_broadcasts(self) -> int:
        """Deliver pub/sub broadcasts and return their number."""
        return 0

    def deliver_available_messages(self) -> int:
        """Deliver the available messages and return their number."""
        return self._delivery.deliver_available() if self.consumed_queue_names else 0

    def request_fetch(self) -> None:
        """Make the next event loop iteration fetch messages from the broker."""
        self._delivery.request_fetch()

    def is_in_delivery_loop(self) -> bool:
        """Return whether the calling thread will reach `deliver_available_messages`.

        That method writes the acknowledgements.
        """
        return self._delivery.is_delivering_in_this_thread or (
            self.connection is not None and self.connection.loop_thread == threading.get_ident()
        )

    @property
    def will_next_fetch_send_acks(self) -> bool:
        """Whether pending acknowledgements will be sent with the event loop's next fetch, which saves a round trip."""
        return (
            self.has_event_loop
            and bool(self.consumed_queue_names)
            and not self._delivery.is_delivering_in_this_thread
        )

    @property
    def has_event_loop(self) -> bool:
        """Whether an event loop calls `deliver_available_messages`."""
        return self.connection is not None and self.connection.loop_thread != 0

    def wake(self) -> None:
        """Wake the event loop."""
        if self.lease is not None:
            self.lease.waker.wake()

    @property
    def next_due_time(self) -> float | None:
        return self._delivery.next_due_time

    @property
    def poll_interval_s(self) -> float:
        return self._delivery.poll_interval_s

    def run_periodic_maintenance(self) -> None:
        """Requeue stalled prefetched messages, write acks and notice lost messages. The lease thread calls this."""
        self._delivery.requeue_stalled_prefetched()
        if self.existing_qos is not None:
            self.existing_qos.write_acks()
            self._check_messages_of_expired_lease()

    def _check_messages_of_expired_lease(self) -> None:
        if self._last_consumer_id not in ("", consumer_id := self.consumer_id):
            self._doubtful.update(self.qos.unacked_tags)
            self._last_consumer_id = consumer_id
        if self._doubtful or self._taken:
            unacked = set(self.qos.unacked_tags)
            self._doubtful &= unacked
            found = self.find_requeued(self._doubtful) if self._doubtful else {}
            self._doubtful -= found.keys()
            self._taken = self._taken & unacked | {tag for tag, is_requeued in found.items() if is_requeued}

    def lease_status(self, delivery_tag: str) -> LeaseStatus:
        if delivery_tag in self._taken:
            return TAKEN
        lease = self.lease
        return HELD if lease is None else LeaseStatus(lease.length_s - lease.age_s, lease.length_s)

    # Called by a process that runs tasks in its event loop.

    @property
    def prefetched_count(self) -> int:
        """The number of messages that have been fetched but not yet passed to a consumer.

        They are the last messages of the latest batch.
        """
        count: int = self._delivery.prefetched_count
        return count

    @property
    def is_batch_stalled(self) -> bool:
        """Whether prefetched messages have waited over 100 ms for a running task, and should be requeued."""
        is_stalled: bool = self._delivery.is_batch_stalled
        return is_stalled

    def set_batch_callback(self, callback: Callable[[Sequence[tuple[str, str]]], None]) -> None:
        """Register a callback that receives the queue and delivery tag of each message in a fetched batch.

        It is not called for a batch of one message.

        The caller becomes responsible for requeuing the messages that are prefetched behind a slow task.
        """
        self._delivery.on_batch = callback

    def requeue_prefetched_messages(self) -> None:
        """Requeue the prefetched messages without counting a crash against them, and reset the batch size to one."""
        try:
            self._delivery.requeue_and_reset_batch()
        except BrokerUnavailable as error:
            emit("broker", "broker.trouble", error=error.message)

    def pause_deliveries(self, *, is_paused: bool) -> bool:
        self.qos.is_paused = is_paused
        if is_paused:
            self.requeue_prefetched_messages()
        else:
            self.request_fetch()
            self.wake()
        return True

    def stop_delivering(self) -> None:
        """Deliver no more messages, because the process is about to exit. Any thread may call this."""
        self._delivery.is_stopped = True

    # Acknowledging.

    def mark_started(self, delivery_tag: str) -> None:
        self.qos.mark_started(delivery_tag)

    def unmark_started(self, delivery_tag: str) -> None:
        self.qos.unmark_started(delivery_tag)

    def flush_results_before_acks(self) -> None:
        self.connection.before_acks.flush()

    def take_over_dead_consumer_messages(self, consumer: str, running: str) -> tuple[Any, list[Any]]:
        """Take over a dead consumer's messages, dead-lettering those that are malformed.

        Args:
            consumer: The dead consumer's id.
            running: The delivery tag of the task that it was running, or "".

        Returns:
            The running message (None if there is none) and the others, oldest first. The caller must acknowledge or
                reject them on this channel.
        """
        self.connection.take_lease(self)
        ran, others = None, []
        for tag, item in self._take_dead_consumer_messages(consumer):
            message = self._to_kombu_message(item)
            if message is None:
                continue
            self.qos.append(message, message.delivery_tag)
            if tag == running:
                ran = message
            else:
                others.append(message)
        return ran, others

    def close(self) -> None:
        """Cancel the consumers, write the acknowledgements and requeue the remaining messages."""
        if not self.closed:
            try:
                self._delivery.requeue_all_prefetched()
                for consumer in self.consumer_tags:
                    self.basic_cancel(consumer)
                if self.existing_qos is not None:
                    self.existing_qos.restore_unacked_once()
            except BrokerUnavailable as error:
                # The lease will expire, and another consumer will then requeue the messages.
                emit("broker", "broker.trouble", error=error.message)
            super().close()
