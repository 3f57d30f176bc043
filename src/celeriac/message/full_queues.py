"""What a queue with a `max_length` accepts. Senders and brokers both apply these rules.

The limit applies to new work. A message that continues accepted work enters even a full queue, because refusing it
would lose that work, and its sender may be the worker that would make room. Its headers identify such a message: it is
a repeat or a dead letter, or it has an idempotency key other than that of a send.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple
from uuid import uuid4

from celeriac.message import wire
from celeriac.message.attempt import is_repeat
from celeriac.message.task import TaskMessage


class QueueDemand(NamedTuple):
    """The places that the new tasks of one send need in a bounded queue."""

    queue: str
    task_count: int
    max_length: int

    def fits(self, length: int) -> bool:
        """Return whether the queue has room for them while it holds `length` tasks."""
        return length + self.task_count <= self.max_length

    @property
    def can_ever_fit(self) -> bool:
        """Whether the empty queue has room for them, so that waiting can help."""
        return self.fits(0)


def is_subject_to_max_length(headers: Mapping[str, object]) -> bool:
    """Return whether a message is new work, which a full queue may refuse."""
    if is_repeat(headers) or wire.is_dead_letter(headers):
        return False
    key = wire.idempotency_key(headers)
    return key is None or str(key).startswith(wire.SEND_ONCE)


def is_new_task(message: TaskMessage) -> bool:
    """Return whether a message is a task that a full queue may refuse."""
    return message.is_task and is_subject_to_max_length(message.headers)


def mark_as_accepted(message: TaskMessage, prefix: str = wire.HELD_ONCE) -> None:
    """Let a message enter a full queue. The mark is a random idempotency key, which replaces any other."""
    message.once = prefix + uuid4().hex


def count_demands(
    messages: Iterable[TaskMessage], max_length_of: Callable[[str], int | None]
) -> list[QueueDemand]:
    """Return what messages need of each bounded queue, in the order of their first new tasks."""
    counts = Counter(message.queue for message in messages if is_new_task(message))
    return [
        QueueDemand(queue, count, max_length)
        for queue, count in counts.items()
        if (max_length := max_length_of(queue)) is not None
    ]
