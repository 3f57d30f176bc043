"""Counts blocked tasks against their queue's `max_length`, because the broker cannot see them."""

import time
from collections.abc import Iterable, Sequence

from celeriac.errors import CeleriacError, CoordinationError, QueueFull
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.key_names import REASONS
from celeriac.flow.senders.requests import StoreRequests
from celeriac.message import TaskMessage
from celeriac.message.full_queues import QueueDemand, count_demands
from celeriac.publish.admission import Publication
from celeriac.publish.send import Send

_FULL_POLL_S = 0.1
#: How long a sender caches which queues have blocked tasks: normally, and after the store was unavailable.
_BLOCKED_CHECK_S = 0.1
_BLOCKED_CHECK_RETRY_S = 30.0


class QueueBounds:
    """Applies `max_length` before messages are published or parked.

    Attributes:
        queues: The queues that have a `max_length`.
    """

    def __init__(self, context: FlowContext, requests: StoreRequests) -> None:
        self._context = context
        self._requests = requests
        self._max_lengths = {
            name: queue.max_length
            for name, queue in context.plan.queues.items()
            if queue.max_length is not None
        }
        self.queues = frozenset(self._max_lengths)
        self._queues_with_blocked: set[str] = set()
        self._next_blocked_check = 0.0

    def note_blocked(self, messages: Iterable[TaskMessage]) -> None:
        """Remember that these messages may be blocked, so that the next send to their queues counts them."""
        self._queues_with_blocked.update(message.queue for message in messages)

    def has_blocked_tasks(self, messages: Sequence[TaskMessage], send: Send) -> bool:
        """Return whether one of these messages goes to a queue whose blocked tasks count against its `max_length`."""
        queues = {demand.queue for demand in count_demands(messages, self._max_lengths.get)}
        if queues and time.monotonic() >= self._next_blocked_check:
            labels = []
            pause_s = _BLOCKED_CHECK_S
            try:
                # The reader does not create the store.
                if self._context.overrides.reader.get().may_have_permit_queues():
                    labels = self._requests.run_before_publishing(self._blocked_group_labels, send)
            except CeleriacError as error:
                emit("flow", "limit.uncounted", queue=min(queues), error=error.message)
                pause_s = _BLOCKED_CHECK_RETRY_S
            self._queues_with_blocked = {self._context.names.parse_group_label(item).queue for item in labels}
            self._next_blocked_check = time.monotonic() + pause_s
        return not queues.isdisjoint(self._queues_with_blocked)

    def fit_queues(self, messages: Sequence[TaskMessage], publication: Publication) -> Sequence[TaskMessage]:
        """Count blocked tasks against their queue's `max_length`. Return the messages that were not spooled."""
        if not self.queues:
            return messages
        for demand in count_demands(messages, self._max_lengths.get):
            if (error := self._wait_for_room(demand, publication.send)) is not None:
                messages = publication.handle_full_queue(error, messages)
        return messages

    def _wait_for_room(self, demand: QueueDemand, send: Send) -> QueueFull | None:
        """Return None once the queue has room, or else the error that refuses the tasks."""
        if not demand.can_ever_fit:
            return _too_small_error(*demand)
        may_wait = self._context.plan.queues[demand.queue].when_full == "block"
        while not demand.fits(length := self._count_tasks(demand.queue, send)):
            if not (may_wait and send.has_time_for(0)):
                return _full_error(*demand, length)
            send.pause(_FULL_POLL_S)
        return None

    def _count_tasks(self, queue: str, send: Send) -> int:
        def count_blocked_and_ready() -> int:
            names = self._context.names
            own = [
                label
                for label in self._blocked_group_labels()
                if names.parse_group_label(label).queue == queue
            ]
            ready = self._context.queue_length(queue, as_bounded=True) or 0
            return self._context.permits.count_parked_tasks(own) + ready

        try:
            return self._requests.run_before_publishing(count_blocked_and_ready, send)
        except CoordinationError as error:
            emit("flow", "limit.uncounted", queue=queue, error=error.message)
            return 0  # The broker still enforces the bound on ready tasks.

    def _blocked_group_labels(self) -> list[str]:
        names = self._context.names
        return [
            label
            for label in self._context.permits.groups_with_parked_tasks()
            if label.startswith(names.prefix) and names.parse_group_label(label).kind in REASONS
        ]


def _full_error(name: str, count: int, max_length: int, length: int) -> QueueFull:
    return QueueFull(
        "SEND-022",
        f'queue "{name}" is full: {length} tasks are ready or blocked, and its max_length is '
        f"{max_length}, which leaves no room for {count} more.",
        queue=name,
        fix="send again later, raise the tasks' limits, or raise max_length",
    ).ending_with("Nothing was sent.")


def _too_small_error(queue: str, count: int, max_length: int) -> QueueFull:
    return QueueFull(
        "SEND-022",
        f'queue "{queue}" can never take these {count} tasks: they are admitted together, '
        f"and its max_length is {max_length}.",
        queue=queue,
        fix=f"send at most {max_length} tasks at a time, or raise max_length",
    ).ending_with("Nothing was sent.")
