"""Ends the calls that Celery's own purge deletes, if they hold something: a turn, a claim, a parent or a cleanup."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import Celery

from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow import get_flow_control
from celeriac.lazy_names import loaded_names
from celeriac.message import wire
from celeriac.message.wire import MessageFilter
from celeriac.transports.purging import PURGE_OBSERVERS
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
    def around_purge(self, channel: Any, queue: str) -> Iterator[None]:
        """Take the calls before the purge, and end them after it, so that it spares their successors."""
        taken: list[Any] = []
        if self._may_know_calls(channel, queue):
            for page in channel.hide_and_revoke_matching([queue], MessageFilter(), time.time() + _HIDE_FOR_S):
                taken += filter(_holds_something, page)
        yield
        if taken:
            # A process that only sends does not load the worker's modules.
            record_messages_as_revoked(self._app, taken)

    def _may_know_calls(self, channel: Any, queue: str) -> bool:
        flow = get_flow_control(self._app)
        if channel.connection.client.as_uri() != self._app.connection_for_write().as_uri():
            return False
        try:
            return queue != flow.context.plan.letters.queue and flow.coordination_store_exists()
        except CoordinationError as error:
            emit("flow", "purge.order_unknown", error=error.message)
            return False


def _holds_something(message: Any) -> bool:
    """Decide by the headers, because `celery purge` does not import the tasks' policies."""
    headers = message.headers
    return wire.has_limit_key(headers) or wire.has_caller(headers) or wire.names_journal(headers)
