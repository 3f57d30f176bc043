"""The base class for channels that consume under a lease."""

import threading
from abc import abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Any, override

lazy from kombu.message import Message

from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.internals.python import cached_property
from celeriac.internals.transports import Channel
from celeriac.transports.dispatching import DispatchingChannel
from celeriac.transports.driver import HELD, TAKEN, LeaseStatus
from celeriac.transports.order import QueueOrder
from celeriac.transports.payload import MalformedEnvelope
from celeriac.transports.unacked import AckingChannel, UnackedMessageTracker


class LeasingChannel[Item, Held](AckingChannel[str, Held], DispatchingChannel, Channel):
    """A kombu channel mixin that holds fetched messages under a lease, so that they are requeued if the process dies.

    It must precede kombu's virtual channel in the list of base classes.

    It extends AMQP with `mark_started` (see `celeriac.transports.driver`), and any thread may acknowledge or reject.
    An `Item` is a message as the broker has returned it.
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
    def _fetch_one(self, queue: str, *, no_ack: bool) -> Item | None:
        """Fetch one message, or return None if the queue is empty."""

    @abstractmethod
    def dead_letter(self, item: Item, why: str) -> None:
        """Dead-letter a malformed message."""

    @property
    @abstractmethod
    def consumer_id(self) -> str:
        """The id of the current lease, or "" before the channel consumes."""

    @abstractmethod
    def find_requeued(self, delivery_tags: Collection[str]) -> dict[str, bool]:
        """Return whether each message of an expired lease was requeued, leaving out those that are still held.

        A message that the server has lost was not requeued. Its running task is the only copy, and must finish.
        """

    # Consuming.

    @property
    def lease(self) -> Any:
        """This process's lease on its fetched messages, or None if it has not started consuming."""
        return self.connection.lease if self.connection is not None else None

    @cached_property
    def queue_order(self) -> QueueOrder:
        """The order in which this channel consumes its queues."""
        return QueueOrder(self.connection.client.transport_options or {})

    @override
    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Message], object],
        consumer_tag: str,
        **kwargs: Any,
    ) -> None:
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        if no_ack:
            self._no_ack_queues.add(queue)
        self.connection.take_lease(self).register_queue(queue)
        self._last_consumer_id = self._last_consumer_id or self.consumer_id
        self._delivery.request_fetch()

    @override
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

    @override
    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: object) -> Message | None:
        self.connection.take_lease(self)
        self._last_consumer_id = self._last_consumer_id or self.consumer_id
        while (item := self._fetch_one(queue, no_ack=no_ack)) is not None:
            message = self._to_kombu_message(item)
            if message is not None:
                if not no_ack:
                    self.qos.append(message, message.delivery_tag)
                return message
        return None

    def _to_kombu_message(self, item: Item) -> Message | None:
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

    @property
    def is_fetching(self) -> bool:
        """Whether the channel consumes a queue whose messages it has to fetch."""
        return bool(self.consumed_queue_names)

    def deliver_available_messages(self) -> int:
        """Deliver the available messages and return their number."""
        return self._delivery.deliver_available() if self.is_fetching else 0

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

    @property
    def seconds_until_poll(self) -> float:
        return self._delivery.seconds_until_poll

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
        if (lease := self.lease) is None:
            return HELD
        return LeaseStatus(lease.timing.length_s - lease.age_s, lease.timing.length_s)

    @property
    def needs_frequent_maintenance(self) -> bool:
        """Whether messages or acknowledgements could be waiting behind a slow task, or for the broker."""
        qos = self.existing_qos
        return self._delivery.may_stall or (qos is not None and qos.has_buffered_acks)

    # `DispatchingChannel`.

    def can_requeue(self, message: Message) -> bool:
        # In every driver, the tag of a message without a lease starts with the number 0.
        return not message.delivery_tag.startswith("0-")

    def give_back(self, messages: Sequence[Message]) -> None:
        if self.closed:
            return
        self.qos.return_unstarted(*(message.delivery_tag for message in messages))
        self.requeue_prefetched_messages()
        self.request_fetch()

    def set_read_ahead(self, count: int) -> None:
        self.read_ahead_count = count

    def flush_buffered_acks(self) -> None:
        self.qos.write_acks()

    def urgency(self, message: Message) -> int:
        priority: int = message.delivery_info.get("priority") or 0
        return -priority if self.queue_order.lowest_first else priority

    # Prefetching.

    @property
    def prefetched_count(self) -> int:
        """The number of messages that have been fetched but not yet passed to a consumer."""
        count: int = self._delivery.prefetched_count
        return count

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

    # Acknowledging.

    def mark_started(self, delivery_tag: str) -> None:
        self.qos.mark_started(delivery_tag)

    def unmark_started(self, delivery_tag: str) -> None:
        self.qos.unmark_started(delivery_tag)

    def flush_results_before_acks(self) -> None:
        self.connection.before_acks.flush()

    @override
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
            if self.existing_qos is not None:
                self.existing_qos.abandon()
            super().close()
