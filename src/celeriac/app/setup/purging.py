"""Ends the calls that Celery's own purge deletes, if they hold something: a turn, a claim, a parent or a cleanup."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import filterfalse
from operator import attrgetter
from typing import Any

from celery import Celery
from kombu.entity import Queue

from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow.identity import policy_has_flow_control
from celeriac.lazy_names import loaded_names
from celeriac.message import wire
from celeriac.message.wire import MessageFilter
from celeriac.transports.driver import EditableChannel
from celeriac.transports.purging import PURGE_OBSERVERS
lazy from celeriac.flow import get_flow_control
lazy from celeriac.steps.journals.documents import JournalStore
lazy from celeriac.worker.revoking import record_messages_as_revoked

__dir__ = loaded_names(globals())

#: How long the calls are hidden from workers. If the purge fails, a worker then revokes them.
_HIDE_FOR_S = 60


def revoke_ordered_calls_on_purge(app: Celery) -> None:
    """Make every purge of the app's broker in this process end the calls that the coordination store knows."""
    observer = vars(app)["celeriac_purge_observer"] = _CallRevoker(app)
    PURGE_OBSERVERS.add(observer)


class _CallRevoker:
    def __init__(self, app: Celery) -> None:
        self._app = app

    @contextmanager
    def around_purge(self, channel: Any, queue: str) -> Iterator[int]:
        """Take the calls before the purge, and end them after it, so that it spares their successors."""
        taken: list[Any] = []
        fetched = 0
        if self._may_know_calls(channel, queue):
            if isinstance(channel, EditableChannel):
                for page in channel.hide_and_revoke_matching(
                    [queue], MessageFilter(), time.time() + _HIDE_FOR_S
                ):
                    taken += filter(_holds_something, page)
            elif self._may_hold_something():
                fetched, taken = _fetch_calls(channel, queue)
        yield fetched
        if taken:
            # A process that only sends does not load the worker's modules.
            record_messages_as_revoked(self._app, taken, acks=bool(fetched))
        if fetched:
            for unreadable in filterfalse(attrgetter("acknowledged"), taken):
                unreadable.ack()

    def _may_hold_something(self) -> bool:
        """Return whether it is worth fetching a whole queue, which is far slower than purging it."""
        context = get_flow_control(self._app).context
        policies = (*context.plan.tasks.values(), *context.registered_task_policies().values())
        return any(map(policy_has_flow_control, policies)) or any(JournalStore(context).all_slots())

    def _may_know_calls(self, channel: Any, queue: str) -> bool:
        flow = get_flow_control(self._app)
        if channel.connection.client.as_uri() != self._app.connection_for_write().as_uri():
            return False
        try:
            return queue != flow.context.plan.letters.queue and flow.coordination_store_exists()
        except CoordinationError as error:
            emit("flow", "purge.order_unknown", error=error.message)
            return False


def _fetch_calls(channel: Any, name: str) -> tuple[int, list[Any]]:
    """Empty a queue that cannot be searched. Return the number of its messages, and those that hold something."""
    queue = Queue(name, channel=channel)
    waiting = queue.queue_declare(passive=True).message_count
    count = 0
    kept = []
    while count < waiting and (message := queue.get()) is not None:
        count += 1
        if _holds_something(message):
            kept.append(message)
        else:
            message.ack()
    return count, kept


def _holds_something(message: Any) -> bool:
    """Decide by the headers, because `celery purge` does not import the tasks' policies."""
    headers = message.headers or {}
    return wire.has_limit_key(headers) or wire.has_caller(headers) or wire.names_journal(headers)
