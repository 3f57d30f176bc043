"""Fetching messages in batches and delivering them to consumers one by one.

The batch size adapts, so that a process holds only a moment's work. It doubles if a batch was consumed within 25 ms,
and halves if it took more than 50 ms. Messages that wait over 100 ms behind a slow task are requeued.

Short tasks that arrive one at a time would each cost a fetch, a result write and a wake-up. A process that runs tasks
itself therefore lingers until 4 ms after its last fetch, for as long as that yields larger batches. All processes
on a host try lingering at the same moments, because one that does not linger takes every message.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from celeriac.clock import Clock
from celeriac.compat.transports import consumer_callback
from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.transports.admin import REPLY_SUFFIX
from celeriac.transports.payload import MalformedEnvelope
from celeriac.transports.unacked import ACK_COMPANY_S, AcksWait

#: The maximum number of messages in one fetch.
BATCH_MAX = 256
_QUICK_S, _SLOW_S, _LATE_S = 0.025, 0.050, 0.100
#: How long one iteration may deliver before it yields to the loop's other work.
_TURN_S = 0.020
#: How long after a fetch the next one is delayed while lingering.
_LINGER_S = 0.004
#: How many fetches linger after that has paid off.
_LINGERING_FETCHES = 8
#: Otherwise, lingering is tried during the first part of each period of the monotonic clock.
_TRIAL_PERIOD_S, _TRIAL_S = 0.25, 0.005
#: The polling interval in the absence of notifications.
LOOK_EVERY_S = 1.0

Item = TypeVar("Item")


class MessageDeliverer(ABC, Generic[Item]):
    """Delivers one channel's messages to its consumers. Drivers implement the fetching."""

    def __init__(self, channel: Any, clock: Clock) -> None:
        self._channel = channel
        self._clock = clock
        self._waiting: deque[Item] = deque()
        self._batch = 1
        self._fetched_at = 0.0
        self._is_measured = True
        self._looked_at = 0.0
        #: The number of fetches that will still linger.
        self._lingers_left = 0
        self._should_look = True
        self._is_failing = False
        self._has_left_acks = False
        self._thread: int | None = None
        self._requeue_lock = threading.RLock()
        self.next_due_time: float | None = None
        #: Set by a consumer that is about to exit, so that its prefetched messages stay undelivered.
        self.is_stopped = False
        #: Called with the queue and the delivery tag of each message, for every batch of more than one. The
        #: caller that sets it takes over `requeue_stalled` for as long as messages are being delivered.
        self.on_batch: Callable[[Sequence[tuple[str, str]]], None] | None = None

    # Implemented by drivers.

    @abstractmethod
    def _fetch_batch(self, wall: float) -> Sequence[Item]:
        """Fetch up to `_fetch_capacity()` messages, write pending acknowledgements and update `next_due_time`.

        Raises:
            BrokerUnavailable: If the broker is unavailable.
        """

    @abstractmethod
    def payload_if_deliverable(self, item: Item) -> dict[str, Any] | None:
        """Return a message's kombu payload, or None if it was dropped, delayed or dead-lettered instead.

        Raises:
            MalformedEnvelope: If the message cannot be decoded.
        """

    @abstractmethod
    def _queue_of_item(self, item: Item) -> str: ...

    @abstractmethod
    def _tag_of_item(self, item: Item) -> str:
        """Return the delivery tag that the message has in `payload_if_deliverable`."""

    @abstractmethod
    def _is_leased(self, item: Item) -> bool:
        """Return whether a message is leased. Those that are consumed without acknowledgements cannot be requeued."""

    @abstractmethod
    def _requeue_items(self, items: Sequence[Item]) -> None:
        """Requeue messages. If this raises `BrokerUnavailable`, the consumer still holds them."""

    # Called by the channel.

    @property
    def undelivered_messages(self) -> Sequence[Item]:
        """The messages that have been fetched but not delivered."""
        return tuple(self._waiting)

    @property
    def undelivered_count(self) -> int:
        return len(self._waiting)

    @property
    def poll_interval_s(self) -> float:
        return ACK_COMPANY_S if self._has_left_acks and self._channel.qos.has_buffered_acks else LOOK_EVERY_S

    def request_fetch(self) -> None:
        """Fetch in the next iteration."""
        self._should_look = True
        if self.next_due_time is not None and self.next_due_time <= self._clock.wall():
            # A full pool cannot fetch, so a due time in the past would wake the loop again at once.
            self.next_due_time = None

    @property
    def is_running(self) -> bool:
        """Whether the calling thread is inside `deliver_available`."""
        return self._thread == threading.get_ident()

    def deliver_available(self) -> int:
        """Deliver the available messages for up to about 20 ms, and return their number."""
        if self.is_running:
            return 0
        channel, started, delivered = self._channel, time.monotonic(), 0
        self._thread = threading.get_ident()
        try:
            while not self.is_stopped and (channel.qos.can_consume() or channel.is_unacked_only()):
                if not self._waiting and not self._refill_buffer():
                    break
                try:
                    item = self._waiting.popleft()
                except IndexError:
                    # The lease thread has just requeued it.
                    continue
                self._deliver(item)
                delivered += 1
                # kombu counts the replies to a remote control command by its calls of `drain_events`.
                if time.monotonic() - started > _TURN_S or self._queue_of_item(item).endswith(REPLY_SUFFIX):
                    channel.wake()
                    break
        finally:
            self._thread = None
            self._flush_acks()
        return delivered

    def _flush_acks(self) -> None:
        """Write pending acknowledgements, unless the pool is busy and the next fetch will soon carry them."""
        qos = self._channel.qos
        is_busy = self._waiting and not qos.can_consume() and self._channel.has_loop
        self._has_left_acks = bool(is_busy and qos.has_buffered_acks and not qos.should_flush_acks)
        if not self._has_left_acks:
            qos.write_acks()

    def _deliver(self, item: Item) -> None:
        try:
            payload = self.payload_if_deliverable(item)
        except MalformedEnvelope as malformed:
            self._channel.dead_letter(item, str(malformed))
            return
        if payload is None:
            return
        queue = self._queue_of_item(item)
        callback = consumer_callback(self._channel.connection, queue)
        # The consumer was cancelled after the fetch.
        if callback is None:
            self._requeue_undelivered_items([item])
        else:
            self._channel.order.record_delivery(queue)
            callback(payload)

    def _refill_buffer(self) -> bool:
        """Fetch the next batch, and return whether it has any messages."""
        now, wall = time.monotonic(), self._clock.wall()
        is_due = self.next_due_time is not None and self.next_due_time <= wall
        if not (self._should_look or is_due or now - self._looked_at >= self.poll_interval_s):
            return False
        if has_lingered := self._should_delay_fetch(now):
            time.sleep(self._fetched_at + _LINGER_S - now)
            now = time.monotonic()
        self._looked_at = now
        # Clear the flag first, so that a notification during the fetch is not lost.
        self._should_look = False
        if not self._is_measured:
            self._adapt_batch_size(now)
        try:
            found = self._fetch_batch(wall)
        except AcksWait:
            return False
        except BrokerUnavailable as error:
            if not self._is_failing:
                self._is_failing = True
                emit("broker", "broker.trouble", error=error.message)
            return False
        self._is_failing = False
        if has_lingered:
            self._lingers_left = _LINGERING_FETCHES if len(found) > 1 else max(self._lingers_left - 1, 0)
        if self.on_batch is not None and len(found) > 1:
            self.on_batch([(self._queue_of_item(item), self._tag_of_item(item)) for item in found])
        self._waiting.extend(found)
        if found:
            self._should_look = True
            self._fetched_at, self._is_measured = time.monotonic(), False
        return bool(found)

    def _should_delay_fetch(self, now: float) -> bool:
        """Return whether to linger: the last fetch was very recent, and all of its tasks have finished."""
        if now - self._fetched_at >= _LINGER_S or self._channel.qos.holds_any:
            return False
        return self._lingers_left > 0 or now % _TRIAL_PERIOD_S < _TRIAL_S

    def _fetch_capacity(self) -> int:
        """Return the number of messages to fetch, which is 0 if the prefetch limit is reached."""
        capacity: int | None = self._channel.qos.can_consume_max_estimate()
        return 0 if capacity == 0 else max(self._batch, capacity or BATCH_MAX)

    def _adapt_batch_size(self, now: float) -> None:
        self._is_measured = True
        lasted_s = now - self._fetched_at
        if lasted_s < _QUICK_S:
            self._batch = min(self._batch * 2, BATCH_MAX)
        elif lasted_s > _SLOW_S:
            self._batch = max(self._batch // 2, 1)

    @property
    def is_batch_stalled(self) -> bool:
        """Whether the undelivered messages have waited too long."""
        return bool(self._waiting) and time.monotonic() - self._fetched_at > _LATE_S

    def requeue_stalled(self) -> None:
        """Requeue messages that have waited too long behind a slow task. The lease thread calls this."""
        if self.is_batch_stalled and (self.on_batch is None or self._thread is None):
            self.requeue_and_reset_batch()

    def requeue_and_reset_batch(self) -> None:
        """Requeue the undelivered messages because of a slow task, and fetch single messages again."""
        # The shortened batch says nothing about the speed of the next one.
        self._batch, self._is_measured = 1, True
        self.requeue_all()

    def drop_surplus_replies(self, queue: str) -> None:
        """Discard surplus replies to a remote control command, which the next command would count as its own."""
        if queue.endswith(REPLY_SUFFIX):
            self._waiting = deque(
                item for item in self.undelivered_messages if self._queue_of_item(item) != queue
            )

    def requeue_all(self) -> None:
        """Requeue all messages that have been fetched but not delivered."""
        waiting = []
        # A caller that finds the buffer empty must still wait until another thread has requeued its messages.
        with self._requeue_lock:
            while self._waiting:
                try:
                    waiting.append(self._waiting.popleft())
                except IndexError:
                    break
            self._requeue_undelivered_items(waiting)

    def _requeue_undelivered_items(self, waiting: list[Item]) -> None:
        held = [item for item in waiting if self._is_leased(item)]
        self._waiting.extendleft(item for item in reversed(waiting) if not self._is_leased(item))
        if not held:
            return
        try:
            self._requeue_items(held)
        except BrokerUnavailable:
            self._waiting.extendleft(reversed(held))
            raise
        self._should_look = True
