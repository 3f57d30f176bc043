"""What a slot and its parent exchange about the messages that a broker pushes down the slot's socket."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple, Protocol, runtime_checkable


class PushedMessages(NamedTuple):
    """The messages that wait behind a slot's task. More may be in the socket, whose next byte starts a frame.

    Attributes:
        socket_id: The socket's inode number.
        consumer_tags: The consumers that must be cancelled to stop further deliveries.
        delivery_tags: The messages that the slot had read, in order, with 0 for one that must stay. The slot may
            have started the first ones since.
    """

    socket_id: int
    channel_id: int
    consumer_tags: Sequence[str]
    delivery_tags: Sequence[int]


class ReturnedMessages(NamedTuple):
    """The parent has cancelled the consumers, and has requeued these messages.

    Attributes:
        received: Everything that the parent has read from the socket.
    """

    delivery_tags: Sequence[int]
    received: bytes


class RedeliveryKind(Enum):
    """What a worker knows about an earlier delivery of a message."""

    UNKNOWN = auto()
    HELD = auto()
    ACKED = auto()


class WorkerDeliveries(Protocol):
    """The latest deliveries of all slots of a worker. A key is equal for the deliveries of one message."""

    def record(self, number: int, key: int, state: RedeliveryKind) -> None:
        """Record the state of this slot's delivery with this number."""

    def find(self, key: int) -> RedeliveryKind:
        """Return whether a living slot holds a message, or else whether one has acknowledged it."""


@runtime_checkable
class PushingChannel(Protocol):
    """A channel whose broker pushes messages, with the methods that a slot needs."""

    def serve_slot(self, deliveries: WorkerDeliveries) -> None:
        """Raise the prefetch count while tasks are short, and leave the tasks of the worker's other slots to them."""

    @property
    def prefetched_count(self) -> int:
        """The number of messages that have been read but not delivered."""

    def describe_pushed_messages(self) -> PushedMessages | None:
        """Return what the parent needs if the next task is slow, or None if the prefetch count is not raised.

        The same object is returned until it is outdated.
        """

    def accept_returned_messages(self, returned: ReturnedMessages) -> None:
        """Catch up with what the parent did to the connection during a task."""

    def requeue_prefetched_messages(self) -> None:
        """Requeue the messages that are waiting because of a raised prefetch count, and lower it again."""

    def stop_delivering(self) -> None:
        """Deliver no more messages, because the process is about to exit. Any thread may call this."""
