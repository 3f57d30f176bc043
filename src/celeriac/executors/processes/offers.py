"""The order in which a worker's messages reach its slots."""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import count, islice

import msgspec
from kombu.message import Message

from celeriac.executors.processes.task_socket import TaskSocket
from celeriac.system.waker import EventLoopWaker


class FetchedMessage(msgspec.Struct):
    """A message from the broker, and its copy for a slot.

    Attributes:
        is_held: False for a message that the broker no longer has, and that cannot be settled or requeued.
        is_redelivered: Whether it may have run before. Its slot then reports its start.
        is_marked: Whether the channel has been told that its task is running.
    """

    message: Message
    content: bytes
    received_at: float
    is_held: bool
    is_redelivered: bool
    is_marked: bool = False

    @property
    def queue(self) -> str:
        """The queue that it came from."""
        return str(self.message.delivery_info.get("queue"))


class OfferQueue:
    """The due messages, in order, and the slots that are waiting for one.

    Attributes:
        offered: The messages that are in the socket or in a slot, by the numbers of their offers.
        slot_count: The number of slots that take messages.
        free: The wakers of the sleeping slots. The last one to finish is woken first, so that the others can close
            their connections.
    """

    def __init__(self, may_offer: Callable[[], bool]) -> None:
        self.socket = TaskSocket()
        self.offered: dict[int, FetchedMessage] = {}
        self.free: dict[int, EventLoopWaker] = {}
        self.slot_count = 0
        self._may_offer = may_offer
        #: The messages that are not in the socket yet.
        self._waiting: deque[FetchedMessage] = deque()
        self._numbers = count(1)

    def __len__(self) -> int:
        return len(self.offered) + len(self._waiting)

    @property
    def unserved_count(self) -> int:
        """The number of free slots for which there is no message."""
        return len(self.free) - len(self._waiting)

    def append(self, delivery: FetchedMessage) -> None:
        """Offer a message after all others."""
        self._waiting.append(delivery)
        if len(self._waiting) == 1:
            self.fill_socket()

    def fill_socket(self) -> None:
        """Offer as many messages as the socket takes, and wake a free slot for each."""
        while self._waiting and self._may_offer():
            delivery, number = self._waiting[0], next(self._numbers)
            if self.free:
                _mark_running(delivery)
            if not self.socket.offer(number, delivery.content):
                return
            self.offered[number] = self._waiting.popleft()
            if self.free:
                self.free.popitem()[1].wake(is_news=False)

    def add_free_slot(self, number: int, bell: EventLoopWaker) -> None:
        """Let a slot sleep, unless a message has arrived since it looked."""
        if self.offered and self.socket.oldest_offer():
            bell.wake(is_news=False)
        else:
            self.free[number] = bell

    def wake_other_slots(self) -> None:
        """Wake all free slots if a message is in the socket, because the one that was woken may never take it."""
        if self.socket.oldest_offer():
            while self.free:
                self.free.popitem()[1].wake(is_news=False)

    def mark_oldest_as_running(self) -> None:
        """Mark the messages that slots have taken by themselves, which costs less than a report of each start."""
        for delivery in islice(self.offered.values(), self.slot_count):
            _mark_running(delivery)

    def untaken(self) -> list[FetchedMessage]:
        """Return the messages that no slot has taken, in order."""
        oldest = self.offered and self.socket.oldest_offer()
        in_socket = [item for number, item in self.offered.items() if number >= oldest] if oldest else []
        return [*in_socket, *self._waiting]

    def rearrange(
        self, arrange: Callable[[list[FetchedMessage]], list[FetchedMessage]], returned: Sequence[int] = ()
    ) -> None:
        """Replace the untaken messages with what `arrange` makes of them. The `returned` ones go first."""
        withdrawn = [self.offered.pop(number) for number in (*returned, *self.socket.withdraw_offers())]
        for delivery in withdrawn:
            if delivery.is_marked:
                delivery.is_marked = False
                delivery.message.channel.unmark_started(delivery.message.delivery_tag)
        self._waiting = deque(arrange([*withdrawn, *self._waiting]))
        self.fill_socket()


def _mark_running(delivery: FetchedMessage) -> None:
    if delivery.is_held and not (delivery.is_marked or delivery.is_redelivered):
        delivery.is_marked = True
        delivery.message.channel.mark_started(delivery.message.delivery_tag)


def sort_by_urgency(deliveries: list[FetchedMessage]) -> list[FetchedMessage]:
    """Sort the messages of each queue as the broker would have, and keep the order in which the queues take turns."""
    by_queue: dict[str, deque[FetchedMessage]] = {}
    for delivery in sorted(deliveries, key=lambda item: -item.message.channel.urgency(item.message)):
        by_queue.setdefault(delivery.queue, deque()).append(delivery)
    return [by_queue[delivery.queue].popleft() for delivery in deliveries]
