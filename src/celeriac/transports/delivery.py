"""Fetching messages in batches and delivering them to consumers one by one.

A channel that has a `Demand` fetches exactly that. For any other, the batch size follows `read_ahead_size`, and
messages that wait over 100 ms behind a slow task are requeued. `Linger` decides whether a fetch waits for more.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.internals.transports import consumer_callback_for_queue
from celeriac.system.clock import Clock
from celeriac.transports.admin import REPLY_SUFFIX
from celeriac.transports.pacing import BATCH_MAX, Linger, read_ahead_size
from celeriac.transports.payload import KombuPayload, MalformedEnvelope
from celeriac.transports.unacked import ACK_BATCH_WINDOW_S, AcksBlockedByResults

_STALLED_BATCH_S = 0.100
#: How long one iteration may deliver before it yields to the loop's other work.
_DELIVERY_SLICE_S = 0.020
#: The polling interval in the absence of notifications.
POLL_INTERVAL_S = 1.0


class MessageDeliverer[Item](ABC):
    """Delivers one channel's messages to its consumers. Drivers implement the fetching."""

    def __init__(self, channel: Any, clock: Clock) -> None:
        self._channel = channel
        self._clock = clock
        self._prefetched: deque[Item] = deque()
        #: Messages whose requeue has failed. The broker may still apply it, so they must never be delivered here.
        self._unreturned: list[Item] = []
        self._batch_size = 1
        self._fetched_at = 0.0
        self._is_batch_measured = True
        self._polled_at, self._idle_poll_s = 0.0, POLL_INTERVAL_S
        self._lingering = Linger()
        self._should_fetch = True
        #: Set by a driver whose last fetch has emptied the queues, and which will be notified of the next message.
        self._is_caught_up = False
        self._is_failing = False
        self._has_postponed_acks = False
        self._delivering_thread_id: int | None = None
        self._requeue_lock = threading.RLock()
        self._is_requeueing_batch = False
        self.next_due_time: float | None = None

    # Implemented by drivers.

    @abstractmethod
    def _fetch_batch(self, wall: float) -> Sequence[Item]:
        """Fetch up to `_next_fetch_size()` messages, write pending acknowledgements and update `next_due_time`.

        Raises:
            BrokerUnavailable: If the broker is unavailable.
        """

    @abstractmethod
    def payload_if_deliverable(self, item: Item) -> KombuPayload | None:
        """Return a message's kombu payload, or None if it was dropped, delayed or dead-lettered instead.

        Raises:
            MalformedEnvelope: If the message cannot be decoded.
        """

    @abstractmethod
    def _queue_of_message(self, item: Item) -> str: ...

    @abstractmethod
    def _is_message_leased(self, item: Item) -> bool:
        """Return whether a message is leased. Those that are consumed without acknowledgements cannot be requeued."""

    @abstractmethod
    def _requeue_messages(self, items: Sequence[Item]) -> None:
        """Requeue messages. If this raises `BrokerUnavailable`, it is repeated later."""

    # Called by the channel.

    @property
    def undelivered_messages(self) -> Sequence[Item]:
        """The messages that have been fetched but not delivered."""
        with self._requeue_lock:
            return (*self._prefetched, *self._unreturned)

    @property
    def prefetched_count(self) -> int:
        return len(self._prefetched)

    @property
    def has_room(self) -> bool:
        """Whether the consumer takes another message."""
        channel = self._channel
        if channel.demand is not None:
            if not self._prefetched and channel.demand.is_stocked and not channel.qos.should_flush_acks:
                return False  # A fetch for each report of a slot would bring only a few messages.
            return bool(channel.demand.room() > 0)
        return bool(channel.qos.can_consume() or channel.has_only_no_ack_queues())

    @property
    def may_stall(self) -> bool:
        """Whether a slow task could be holding up messages or acknowledgements."""
        is_active = self._channel.demand is None and time.monotonic() - self._fetched_at < POLL_INTERVAL_S
        return is_active or bool(self._prefetched or self._unreturned)

    @property
    def poll_interval_s(self) -> float:
        return (
            ACK_BATCH_WINDOW_S
            if self._has_postponed_acks and self._channel.qos.has_buffered_acks
            else self._idle_poll_s
        )

    @property
    def seconds_until_poll(self) -> float:
        """What is left of the polling interval. A full consumer cannot poll, and starts another interval."""
        interval_s = self.poll_interval_s
        return interval_s - (time.monotonic() - self._polled_at) % interval_s

    def request_fetch(self) -> None:
        """Make the next event loop iteration fetch messages from the broker."""
        self._should_fetch = True
        if self.next_due_time is not None and self.next_due_time <= self._clock.wall():
            # A full pool cannot fetch, so a due time in the past would wake the loop again at once.
            self.next_due_time = None

    @property
    def is_delivering_in_this_thread(self) -> bool:
        """Whether the calling thread is inside `deliver_available`."""
        return self._delivering_thread_id == threading.get_ident()

    def deliver_available(self) -> int:
        """Deliver the available messages for about 20 ms, and return their number."""
        if self.is_delivering_in_this_thread:
            return 0
        channel, started, delivered = self._channel, time.monotonic(), 0
        self._delivering_thread_id = threading.get_ident()
        try:
            while self.has_room:
                if not self._prefetched and not self._fetch_next_batch_if_due():
                    break
                try:
                    item = self._prefetched.popleft()
                except IndexError:
                    # The lease thread has just requeued it.
                    continue
                self._pass_message_to_consumer(item)
                delivered += 1
                # A slow fetch must not use up its batch's time, because yielding within a batch costs two writes.
                since = max(started, self._fetched_at) if self._prefetched else started
                # kombu counts the replies to a remote control command by its calls of `drain_events`.
                if time.monotonic() - since > _DELIVERY_SLICE_S or self._queue_of_message(item).endswith(
                    REPLY_SUFFIX
                ):
                    channel.wake()
                    break
        finally:
            self._delivering_thread_id = None
            self._flush_acks_unless_pool_busy()
        return delivered

    def _flush_acks_unless_pool_busy(self) -> None:
        """Write pending acknowledgements, unless the pool is busy and the next fetch will soon carry them."""
        qos, demand = self._channel.qos, self._channel.demand
        if demand is not None:
            is_busy = demand.prefers_batches
        else:
            is_busy = self._prefetched and not qos.can_consume() and self._channel.has_event_loop
        self._has_postponed_acks = bool(is_busy and qos.has_buffered_acks and not qos.should_flush_acks)
        if not self._has_postponed_acks:
            qos.write_acks()

    def _pass_message_to_consumer(self, item: Item) -> None:
        try:
            payload = self.payload_if_deliverable(item)
        except MalformedEnvelope as malformed:
            self._channel.dead_letter(item, str(malformed))
            return
        if payload is None:
            return
        queue = self._queue_of_message(item)
        callback = consumer_callback_for_queue(self._channel.connection, queue)
        # The consumer was cancelled after the fetch.
        if callback is None:
            self._requeue_leased_messages([item])
        else:
            self._channel.queue_order.record_round_robin_turn(queue)
            callback(payload)

    def _fetch_next_batch_if_due(self) -> bool:
        """Fetch the next batch, and return whether it has any messages."""
        now, wall = time.monotonic(), self._clock.wall()
        is_due = self.next_due_time is not None and self.next_due_time <= wall
        if not (self._should_fetch or is_due or now - self._polled_at >= self.poll_interval_s):
            return False
        demand = self._channel.demand
        may_linger = not self._channel.qos.has_unacked_messages if demand is None else demand.prefers_batches
        linger_until = self._linger_until(now) if may_linger else now
        if has_lingered := linger_until > now:
            self._linger(linger_until)
            now = time.monotonic()
        self._polled_at = now
        # Clear the flag first, so that a notification during the fetch is not lost.
        self._should_fetch = False
        if not self._is_batch_measured:
            self._adapt_batch_size(now)
        if self._is_requeueing_batch:
            # The lease thread has emptied the buffer. A fetch would overtake the messages that it is giving back.
            with self._requeue_lock:
                pass
        try:
            messages = self._fetch_batch(wall)
        except AcksBlockedByResults:
            return False
        except BrokerUnavailable as error:
            if not self._is_failing:
                self._is_failing = True
                emit("broker", "broker.trouble", error=error.message)
            return False
        self._is_failing = False
        self._lingering.record_batch(len(messages), time.monotonic(), has_lingered=has_lingered)
        self._prefetched.extend(messages)
        if messages:
            if not self._is_caught_up:
                self._should_fetch = True
            self._fetched_at = time.monotonic()
            if demand is None:
                self._is_batch_measured = False
                self._channel.lease.start_frequent_upkeep()
        return bool(messages)

    def _linger(self, until: float) -> None:
        """Write the batch's results, so that no caller waits for them, and sleep until the next fetch is due."""
        # The fetch repeats a failed write, and reports the error.
        with suppress(Exception):
            self._channel.flush_results_before_acks()
        time.sleep(max(until - time.monotonic(), 0))

    def _linger_until(self, now: float) -> float:
        """Return the monotonic time until which the consumer delays its next fetch."""
        return self._lingering.next_batch_at(now)

    def _next_fetch_size(self) -> int:
        """Return the number of messages to fetch, which is 0 if the prefetch limit is reached."""
        if self._channel.demand is not None:
            return min(int(self._channel.demand.room()), 4 * BATCH_MAX)
        capacity: int | None = self._channel.qos.can_consume_max_estimate()
        return 0 if capacity == 0 else max(self._batch_size, capacity or BATCH_MAX)

    def _adapt_batch_size(self, now: float) -> None:
        self._is_batch_measured = True
        size = self._batch_size
        # A few quick tasks prove little, so the size at most doubles.
        self._batch_size = max(min(read_ahead_size(size, (now - self._fetched_at) / size), 2 * size), 1)

    @property
    def is_batch_stalled(self) -> bool:
        """Whether the undelivered messages have waited too long."""
        return bool(self._prefetched) and time.monotonic() - self._fetched_at > _STALLED_BATCH_S

    def requeue_stalled_prefetched(self) -> None:
        """Requeue messages that have waited too long behind a slow task. The lease thread calls this."""
        if self.is_batch_stalled:
            self.requeue_and_reset_batch()
        elif self._unreturned:
            self._requeue_leased_messages([])

    def requeue_and_reset_batch(self) -> None:
        """Requeue the undelivered messages because of a slow task, and fetch single messages again."""
        # The shortened batch says nothing about the speed of the next one.
        self._batch_size, self._is_batch_measured = 1, True
        self.requeue_all_prefetched()

    def drop_surplus_control_replies(self, queue: str) -> None:
        """Discard surplus replies to a remote control command, which the next command would count as its own."""
        if queue.endswith(REPLY_SUFFIX):
            self._channel.queue_order.forget(queue)
            self._prefetched = deque(
                item for item in tuple(self._prefetched) if self._queue_of_message(item) != queue
            )

    def requeue_all_prefetched(self) -> None:
        """Requeue all messages that have been fetched but not delivered."""
        prefetched = []
        # A caller that finds the buffer empty must still wait until another thread has requeued its messages.
        with self._requeue_lock:
            self._is_requeueing_batch = True
            try:
                with suppress(IndexError):
                    while self._prefetched:
                        prefetched.append(self._prefetched.popleft())
                self._requeue_leased_messages(prefetched)
            finally:
                self._is_requeueing_batch = False

    def _requeue_leased_messages(self, prefetched: list[Item]) -> None:
        leased = [item for item in prefetched if self._is_message_leased(item)]
        self._prefetched.extendleft(
            item for item in reversed(prefetched) if not self._is_message_leased(item)
        )
        with self._requeue_lock:
            self._unreturned = unreturned = [*self._unreturned, *leased]
            if not unreturned:
                return
            self._requeue_messages(unreturned)
            self._unreturned = []
        self._should_fetch = True
