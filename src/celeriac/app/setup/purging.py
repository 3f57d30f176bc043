"""Ends the turns of the ordered calls that Celery's own purge deletes. Their keys would otherwise wait for `skip`."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from glob import escape
from typing import Any

from celery import Celery

from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow import get_flow_control
from celeriac.lazy_names import loaded_names
from celeriac.message.wire import MessageFilter
from celeriac.transports.purging import PURGE_OBSERVERS
lazy from celeriac.worker.revoking import record_messages_as_revoked

__dir__ = loaded_names(globals())

#: How long the calls are hidden from workers. If the purge fails, a worker then revokes them.
_HIDE_FOR_S = 60


def revoke_ordered_calls_on_purge(app: Celery) -> None:
    """Make every purge of the app's broker in this process revoke the ordered calls that it deletes."""
    observer = vars(app)["celeriac_purge_observer"] = _OrderedCallRevoker(app)
    PURGE_OBSERVERS.add(observer)


class _OrderedCallRevoker:
    def __init__(self, app: Celery) -> None:
        self._app = app

    @contextmanager
    def around_purge(self, channel: Any, queue: str) -> Iterator[None]:
        """Take the ordered calls before the purge, and end them after it, so that it spares their successors."""
        taken: list[Any] = []
        for task in self._ordered_tasks(channel):
            until = time.time() + _HIDE_FOR_S
            for page in channel.hide_and_revoke_matching([queue], MessageFilter(task=escape(task)), until):
                taken += page
        yield
        if taken:
            # A process that only sends does not load the worker's modules.
            record_messages_as_revoked(self._app, taken)

    def _ordered_tasks(self, channel: Any) -> set[str]:
        """Return the tasks that have been sent as ordered calls. `celery purge` does not import their policies."""
        if channel.connection.client.as_uri() != self._app.connection_for_write().as_uri():
            return set()
        flow = get_flow_control(self._app)
        try:
            if flow.coordination_store_exists():
                flow.context.lines.load()
        except CoordinationError as error:
            emit("flow", "purge.order_unknown", error=error.message)
        return {member.task for member in flow.context.lines.members}
