"""Brings forward the tasks that a rate or a breaker has deferred at the broker."""

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from kombu.message import Message
lazy from celery import Celery

from celeriac.flow import flow_of
from celeriac.flow.senders.booking import MIN_BOOKED
from celeriac.flow.throttling.rates import SharedRateLimiter
from celeriac.message import TaskMessage
from celeriac.message.wire import MessageFilter
from celeriac.transports.driver import EditableChannel
from celeriac.worker.delayed import with_new_eta

#: Keeps woken tasks in order on a broker that stores due times in milliseconds.
_WAKE_INTERVAL_S = 0.002


def deferred_messages(
    channel: EditableChannel, queues: Sequence[str], reason: str
) -> Iterator[tuple[Message, TaskMessage]]:
    """Yield each message that was deferred for this reason, with a view of its headers."""
    for message in channel.delayed_messages(queues, MessageFilter()):
        task = TaskMessage(headers=message.headers)
        if task.blocked == reason:
            yield message, task


def make_due(app: Celery, channel: EditableChannel, messages: Sequence[Message]) -> None:
    """Deliver delayed messages now, oldest first."""
    due_at = 0.0
    for message in sorted(messages, key=lambda each: TaskMessage(headers=each.headers).position_us):
        due_at = max(time.time(), due_at + _WAKE_INTERVAL_S)
        # This does nothing if a worker or another operator has taken the message since.
        channel.replace_delayed_message(message, with_new_eta(app, message, due_at))


class UnusedStarts:
    """The start times that revoked calls had reserved under rates. Later calls would otherwise wait for them."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._rates: dict[str, SharedRateLimiter] = {}
        self._task_ids: dict[str, list[str]] = defaultdict(list)

    def add(self, messages: Iterable[Message]) -> None:
        """Note messages that have been revoked."""
        for message in messages:
            task = TaskMessage(headers=message.headers)
            if task.blocked != "rate":
                continue
            for rate in self._plain_rates(task):
                self._rates[rate.key] = rate
                self._task_ids[rate.key].append(task.id)

    def worth_giving_up(self) -> list[str]:
        """Return the keys of the rates that have lost enough calls to justify a search of the broker."""
        return [key for key, task_ids in self._task_ids.items() if len(task_ids) >= MIN_BOOKED]

    def give_up(self, channel: EditableChannel, queues: Sequence[str]) -> None:
        """Let the remaining calls reserve new starts, under each rate that has lost at least half of its backlog.

        Each of them is delivered once more, so a smaller gap is not worth closing.
        """
        remaining: dict[str, list[Message]] = {key: [] for key in self.worth_giving_up()}
        for message, task in deferred_messages(channel, queues, "rate"):
            for rate in self._plain_rates(task):
                if rate.key in remaining:
                    remaining[rate.key].append(message)
        for key, messages in remaining.items():
            revoked = self._task_ids[key]
            if len(messages) > len(revoked):
                continue
            # One id is enough to restart the rate's queue. The other revoked calls' reservations expire.
            self._rates[key].cancel_reservations([revoked[0], *(it.headers["id"] for it in messages)])
            make_due(self._app, channel, messages)

    def _plain_rates(self, task: TaskMessage) -> list[SharedRateLimiter]:
        flow = flow_of(self._app)
        if flow is None:
            return []
        policy = flow.context.policy_for_task(task.name)
        rates = flow.task_rate_limits(policy, task.name, task.key or "", task.limit_keys)
        return [rate for rate in rates if isinstance(rate, SharedRateLimiter)]
