"""The interface between a publisher and flow control, which decides whether a message goes to the broker now."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

from celeriac.errors import CeleriacError, QueueFull
from celeriac.message import TaskMessage
from celeriac.publish.errors import PartlySent
from celeriac.publish.fallback import UnsentMessageHandler

#: A deadline covers three timeouts of the connection: the first attempt's reply, a reconnect, and the retry's reply.
ATTEMPTS_PER_DEADLINE = 3


class CallMerged(Exception):
    """Tells `apply_async` that its call was merged into another task, whose result it must return.

    Attributes:
        is_dropped: Whether the call was discarded instead, and has no result.
    """

    def __init__(self, task_id: str, *, is_dropped: bool = False) -> None:
        super().__init__(task_id)
        self.task_id = task_id
        self.is_dropped = is_dropped


class Admission(Protocol):
    """Flow control, for messages that have a `key` or go to a bounded queue. Deadlines are monotonic times.

    Attributes:
        bounded_queues: The queues that have a `max_length`.
    """

    bounded_queues: frozenset[str]

    def claim(
        self, message: TaskMessage, is_unsent: Callable[[str], bool] | None, give_up_at: float
    ) -> CallMerged | None:
        """Complete a message's headers and claim it if it is unique, before it is encoded.

        Args:
            is_unsent: Whether the caller has collected a task id without sending it yet. None forbids claims.

        Returns:
            The task into which the call was merged, if any. Unless `message.merged_into` is set, the message has
            become one of that task, and must still be sent.
        """

    def has_blocked_tasks(self, messages: Sequence[TaskMessage], give_up_at: float) -> bool:
        """Return whether the messages' bounded queue has blocked tasks. If so, even plain ones must be admitted."""

    def admit(self, messages: Sequence[TaskMessage], delivery: Delivery) -> None:
        """Publish the messages that may run, and store the others. After an error, nothing unsent is left behind."""

    def release(self, messages: Sequence[TaskMessage], give_up_at: float) -> None:
        """Undo `claim` for calls that will not be sent."""


class Delivery:
    """Publishes the messages of one send, and tracks which of them the broker, the spool or the store has accepted.

    Args:
        publish: Publishes messages. Its second argument is whether another store may already have accepted them.
        give_up_at: The send's deadline, on the monotonic clock.
    """

    def __init__(
        self,
        publish: Callable[[Sequence[TaskMessage], bool], None],
        fallback: UnsentMessageHandler,
        give_up_at: float,
    ) -> None:
        self._publish = publish
        self._fallback = fallback
        self.give_up_at = give_up_at
        self._accepted: list[str] = []
        self._in_doubt: list[str] = []
        self._untaken: list[TaskMessage] = []

    def accept(self, messages: Sequence[TaskMessage]) -> None:
        """Record that messages were published, parked or spooled."""
        self._accepted += (message.id for message in messages)
        self._untaken += messages

    def take_accepted(self) -> list[TaskMessage]:
        """Return the messages that have been accepted since the last call."""
        messages, self._untaken = self._untaken, []
        return messages

    def publish(self, messages: Sequence[TaskMessage], *, in_doubt: bool = False) -> None:
        """Publish messages. `in_doubt` means that another store may already have accepted them."""
        try:
            self._publish(messages, in_doubt)
        except PartlySent as error:
            sent = set(error.sent)
            self.accept([message for message in messages if message.id in sent])
            self._in_doubt += [*error.in_doubt, *(error.unsent if in_doubt else ())]
            raise
        except Exception as error:
            sent_nothing = isinstance(error, CeleriacError) and error.sent_nothing
            if in_doubt or (self._accepted and not sent_nothing):
                self._in_doubt += (message.id for message in messages)
            raise
        self.accept(messages)

    def handle_full_queue(self, error: QueueFull, messages: Sequence[TaskMessage]) -> Sequence[TaskMessage]:
        """Spool the messages for a full queue and return the others, or raise the error."""
        remaining = self._fallback.on_queue_full(error, error.queue, sent=[], left=[messages])
        self.accept([message for message in messages if message.queue == error.queue])
        return remaining

    def unsent(self, messages: Sequence[TaskMessage]) -> list[TaskMessage]:
        """Return the messages that were not accepted anywhere. Merged calls share an id, and are accepted in order."""
        stored, unsent = Counter([*self._accepted, *self._in_doubt]), []
        for message in messages:
            stored[message.id] -= 1
            if stored[message.id] < 0:
                unsent.append(message)
        return unsent

    def partial_error(self, error: Exception, unsent: Sequence[TaskMessage]) -> PartlySent | None:
        """Return an error that lists the sent and unsent tasks, or None if `error` should be raised as it is."""
        sent, in_doubt, unsent_ids = self._accepted, self._in_doubt, [message.id for message in unsent]
        if isinstance(error, PartlySent):
            error.sent, error.in_doubt, error.unsent = tuple(sent), tuple(in_doubt), tuple(unsent_ids)
            return None
        if not isinstance(error, CeleriacError) or not (sent or (in_doubt and error.sent_nothing)):
            return None
        reason = error.message.removesuffix(" Nothing was sent.")
        return PartlySent(
            "SEND-021",
            f"{len(sent)} tasks were sent, {len(unsent)} were not, and {len(in_doubt)} may have been: {reason}",
            sent=sent,
            unsent=unsent_ids,
            in_doubt=in_doubt,
            at=error.at,
            fix="resend the tasks in this error's `unsent` and `in_doubt` attributes with the same ids",
        )
