"""Takes back the crashes that a broker has counted while this worker was cut off.

A broker cannot tell a cut-off worker from a dead one, so an expired lease counts against the running tasks. Without
the correction, a few partitions would make a long task a dead letter.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from celeriac.events import emit
from celeriac.message.wire import crash_count_from_headers
from celeriac.plan.brokers import connection_capabilities
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.driver import channel_extensions_or_default

if TYPE_CHECKING:
    from celery import Celery

_RETRY_EVERY_S = 2.0


class FalseCrashReporter:
    """Tells the broker which tasks this worker has stopped itself, as soon as the broker is reachable."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        #: The delivery tag of each stopped task, and the crashes that it had when it was delivered.
        self._unreported: deque[tuple[Any, int]] = deque()
        self._loop = BackgroundLoop("false-crashes", self._report, _RETRY_EVERY_S, on_error=_log_error)

    def add(self, request: Any) -> None:
        """Report a stopped task in the background."""
        # The broker does not know the crashes of the task's earlier messages.
        earlier = request.deliveries_lost - crash_count_from_headers(request.message.headers)
        self._unreported.append((request.message.delivery_tag, max(earlier, 0)))
        self._loop.start()
        self._loop.wake()

    def _report(self) -> None:
        if not self._unreported:
            return
        with self._app.connection_for_write() as connection:
            if not connection_capabilities(connection).inherits:
                self._unreported.clear()
                return
            connection.ensure_connection(max_retries=0)
            channel = channel_extensions_or_default(connection.default_channel)
            while self._unreported:
                channel.uncount_crash(*self._unreported[0])
                self._unreported.popleft()


def _log_error(error: Exception) -> None:
    emit("broker", "broker.trouble", error=getattr(error, "message", repr(error)))
