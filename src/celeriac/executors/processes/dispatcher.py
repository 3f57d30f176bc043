"""Consumes for all slots of a worker whose broker pushes messages, as RabbitMQ does.

If each slot had its own consumers, the broker would push messages to busy slots, and a slot's crash would count against
all of them. The parent therefore consumes as it does with prefork, on the one connection that it can keep alive. It
passes messages on without decoding them, and acknowledges them when the slots have reported their outcomes.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, count
from typing import Any, NamedTuple

from celeriac.events import emit
from celeriac.executors.processes.message_copy import copy_message, restore_message
from celeriac.executors.processes.rate_limits import RateLimitQueues, SharedRateLimitFile
from celeriac.executors.processes.read_ahead import ReadAheadSize
from celeriac.executors.processes.slot import SlotProcessHandle
from celeriac.executors.processes.task_socket import Report, TaskSocket
from celeriac.system.worker_locks import ISOLATION_LOCK
from celeriac.transports.driver import HELD, LeaseStatus
from celeriac.transports.payload import eta_if_in_future
from celeriac.transports.unacked import PushingChannel

#: Messages that were read ahead go back to the broker once one has waited this long for a slot.
STALLED_S = 0.25


class _Delivery(NamedTuple):
    """A message from the broker. One from a `no_ack` queue is not `is_held`, and cannot be settled or requeued."""

    message: Any
    content: bytes
    received_at: float
    is_held: bool


class Dispatcher:
    """Offers the parent's messages to the slots. Its methods run in the main thread, unless they say otherwise.

    Attributes:
        is_stopping: Whether the slots take no further messages.
    """

    def __init__(
        self, slots: Callable[[], Sequence[SlotProcessHandle]], rate_limits: SharedRateLimitFile
    ) -> None:
        self.socket = TaskSocket()
        self.is_stopping = False
        self._slots = slots
        #: The messages that did not fit into the socket, and those that are in the socket or in a slot.
        self._waiting: deque[_Delivery] = deque()
        self._offered: dict[int, _Delivery] = {}
        #: The messages that are not due yet. In a slot, one could end up behind a slow task.
        self._scheduled: dict[int, _Delivery] = {}
        self._limited: RateLimitQueues[_Delivery] = RateLimitQueues(rate_limits)
        self._limit_timer: Any = None
        self._numbers = count(1)
        self._size = ReadAheadSize()
        self._consumer: Any = None
        self._channel: PushingChannel | None = None
        self._channel_life: object = None
        self._slot_prefetch_counts: dict[int, int] = {}
        self._prefetch_count: int | None = None

    def attach(self, consumer: Any, hub: Any) -> None:
        """Serve a consumer that has connected, and is about to consume."""
        # The broker has requeued the messages of an earlier connection.
        self.drain()
        self._consumer, self._channel = consumer, consumer.task_consumer.channel
        self._prefetch_count = None
        self.maintain()
        hub.add_reader(self.socket.parent_end.fileno(), self.read_reports)

    def add(self, message: Any) -> None:
        """Take a message from the consumer."""
        is_held = message.delivery_info["consumer_tag"] not in message.channel.no_ack_consumers
        due_in_s = 0.0 if message.headers.get("eta") is None else _seconds_until_due(message)
        if "due_in_s" in message.delivery_info:
            message.delivery_info["due_in_s"] = 0.0
        self._limited.mark_if_limited(message, self._consumer)
        # A message that cannot be copied must fail now, so that it becomes a dead letter and blocks no other.
        delivery = _Delivery(message, copy_message(message), time.monotonic(), is_held)
        if due_in_s > 0:
            self._scheduled[number := next(self._numbers)] = delivery
            self._consumer.hub.call_later(due_in_s, self._on_due, number)
        else:
            self._add_due(delivery)

    def _on_due(self, number: int) -> None:
        if (delivery := self._scheduled.pop(number, None)) is not None:
            self._add_due(delivery._replace(received_at=time.monotonic()))

    def _add_due(self, delivery: _Delivery) -> None:
        if self._limited.add_if_marked(delivery.message, delivery):
            self._release_limited()
            return
        self._waiting.append(delivery)
        if len(self._waiting) == 1:
            self._offer_waiting()

    def _release_limited(self) -> None:
        released, wait_s = self._limited.release(self._consumer)
        self._waiting.extend(released)
        self._offer_waiting()
        if self._limit_timer is not None:
            self._limit_timer.cancel()
        self._limit_timer = None
        if wait_s is not None:
            self._limit_timer = self._consumer.hub.call_later(wait_s, self._release_limited)
            # Other workers could run the messages that this one would read ahead.
            self._size.record_stall(time.monotonic())

    def scheduled_messages(self) -> list[Any]:
        """Return the messages that are not due yet."""
        return [delivery.message for delivery in self._scheduled.values()]

    def unclaimed_messages(self) -> list[Any]:
        """Return the due messages that no slot has taken yet, oldest first."""
        return [delivery.message for delivery in chain(self._in_socket(), self._waiting, self._limited)]

    def count_waiting_for_slot(self) -> int:
        """Return the number of messages that a new slot could start at once."""
        return len(self._in_socket()) + len(self._waiting)

    def _in_socket(self) -> list[_Delivery]:
        oldest = self.socket.oldest_offer()
        return [item for number, item in self._offered.items() if oldest and number >= oldest]

    def lease_status(self, number: int) -> LeaseStatus:
        """Return whether the worker still holds the message of an offer. Any thread may call this."""
        delivery = self._offered.get(number)
        if delivery is None or not delivery.is_held:
            return HELD
        status: LeaseStatus = delivery.message.channel.lease_status(delivery.message.delivery_tag)
        return status

    def _offer_waiting(self) -> None:
        while self._waiting and not (self.is_stopping or ISOLATION_LOCK.flag[0]):
            delivery, number = self._waiting[0], next(self._numbers)
            if not self.socket.offer(number, delivery.content):
                return
            self._offered[number] = self._waiting.popleft()

    # The slots' reports.

    def read_reports(self) -> None:
        """Settle the messages that the slots have reported. Once the pool is stopping, any thread may call this."""
        for report in self.socket.read_reports():
            self._apply(report)
        self._offer_waiting()
        if self._channel is not None and not self.is_stopping:
            self._channel.raise_read_ahead(self._size.per_slot * len(self._slots()))

    def _apply(self, report: Report) -> None:
        for message in self._remove(report.acked):
            message.channel.basic_ack(message.delivery_tag)
        if report.acked:
            self._size.record_tasks(len(report.acked), report.busy_s, time.monotonic())
        for numbers, requeue in ((report.discarded, False), (report.requeued, True)):
            for message in self._remove(numbers):
                message.channel.basic_reject(message.delivery_tag, requeue)
        if report.returned:
            # They are older than the messages in the socket.
            self._put_back([*report.returned, *self.socket.withdraw_offers()])
        if report.prefetch_count is not None:
            self._slot_prefetch_counts[report.slot] = report.prefetch_count
        if (report.is_urgent or self.is_stopping) and self._channel is not None:
            self._channel.qos.write_acks()

    def _remove(self, numbers: Iterable[int]) -> list[Any]:
        deliveries = (self._offered.pop(number, None) for number in numbers)
        return [delivery.message for delivery in deliveries if delivery and delivery.is_held]

    def _put_back(self, numbers: Sequence[int]) -> None:
        self._waiting.extendleft(self._offered.pop(number) for number in reversed(numbers))

    def take_over(self, slot: SlotProcessHandle) -> dict[str, Any]:
        """Return the unsettled messages of a slot that has exited, by their delivery tags in the slot."""
        self.read_reports()
        self._slot_prefetch_counts.pop(slot.number, None)
        claimed = ((number, self._offered.pop(number, None)) for number in sorted(slot.claims.take_all()))
        return {
            str(number): delivery.message if delivery.is_held else restore_message(delivery.content)
            for number, delivery in claimed
            if delivery is not None
        }

    # The prefetch count.

    def maintain(self) -> None:
        """Follow the number of slots, and give back the messages that should no longer wait here. Call this often."""
        self.read_reports()
        channel, now = self._channel, time.monotonic()
        if channel is None or self.is_stopping:
            return
        self._update_prefetch_count()
        self._follow_isolation(channel)
        if self._limited:
            # The limit may have changed.
            self._release_limited()
        if channel.life is not self._channel_life:
            # The broker has requeued the messages of a closed channel, and another worker may have them.
            self._channel_life = channel.life
            self._give_back(
                lambda message: not channel.current_broker_tag(message.delivery_tag), with_scheduled=True
            )
        if channel.read_ahead_count:
            self._size.reset_if_idle(now)
            if self._longest_wait_s(now) > STALLED_S:
                self._size.record_stall(now)
                emit("broker", "broker.given_back", count=len(self.unclaimed_messages()))
            if not self._size.per_slot:
                self.stop_reading_ahead()

    def _follow_isolation(self, channel: PushingChannel) -> None:
        """Leave the messages to other workers while a slot has a task that must run alone."""
        is_isolating = ISOLATION_LOCK.is_held()
        if is_isolating != channel.qos.is_paused:
            channel.pause_deliveries(is_paused=is_isolating)
        if channel.qos.is_paused:
            self._give_back(lambda _: True)

    def _update_prefetch_count(self) -> None:
        multiplier = self._consumer.prefetch_multiplier
        counts = [self._slot_prefetch_counts.get(slot.number, multiplier) for slot in self._slots()]
        total = min(max(sum(counts), 1) + len(self._scheduled), 65_535) if multiplier else 0
        if total != self._prefetch_count:
            self._prefetch_count = total
            self._consumer.task_consumer.qos(prefetch_count=total)

    def _longest_wait_s(self, now: float) -> float:
        oldest = self._offered.get(self.socket.oldest_offer() or 0) or next(iter(self._waiting), None)
        return 0.0 if oldest is None else now - oldest.received_at

    def stop_reading_ahead(self) -> None:
        """Go back to the configured prefetch count, and give the waiting messages back to the broker."""
        if self._channel is not None and self._channel.read_ahead_count:
            self._channel.stop_reading_ahead()
            self._give_back(lambda _: True)

    def drain(self) -> None:
        """Settle the reported messages and give back all others, after the consumer has been cancelled."""
        self.read_reports()
        self._give_back(lambda _: True, with_scheduled=True)

    def _give_back(self, is_selected: Callable[[Any], bool], *, with_scheduled: bool = False) -> None:
        def is_given_back(delivery: _Delivery) -> bool:
            if is_returned := delivery.is_held and is_selected(delivery.message):
                delivery.message.channel.qos.return_unstarted(delivery.message.delivery_tag)
            return is_returned

        self._put_back(self.socket.withdraw_offers())
        self._waiting = deque(item for item in list(self._waiting) if not is_given_back(item))
        self._limited.remove_if(is_given_back)
        if with_scheduled:
            self._scheduled = {key: item for key, item in self._scheduled.items() if not is_given_back(item)}
        self._offer_waiting()


def _seconds_until_due(message: Any) -> float:
    now = time.time()
    due_in_s: float | None = message.delivery_info.get("due_in_s")
    return (eta_if_in_future(message.headers, now) or now) - now if due_in_s is None else due_in_s
