"""Requests to the coordination store that a task must not wait for, such as deleting checkpoints during an outage."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from celeriac.errors import CoordinationError, CoordinationUnavailable
from celeriac.flow.context import FlowContext
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop

_RETRY_EVERY_S = 5.0

_requests: ProcessLocal[deque[tuple[FlowContext, Callable[[], None]]]] = ProcessLocal(
    lambda: deque(maxlen=10_000)
)


def retry_in_background(context: FlowContext, request: Callable[[], None]) -> None:
    """Repeat a request until the context's store accepts it, or the process exits. Requests can be reordered."""
    _requests.get().append((context, request))
    _loop.start()


def _send_requests() -> None:
    """Try each request once. One that fails, or whose store is unavailable, must not delay the others."""
    requests, unavailable = _requests.get(), set()
    for _ in range(len(requests)):
        context, request = entry = requests.popleft()
        try:
            if context not in unavailable:
                request()
                continue
        except CoordinationError as error:
            if isinstance(error, CoordinationUnavailable):
                unavailable.add(context)
        requests.append(entry)
    if not requests:
        _loop.stop()
        if requests:  # Another thread has added one, and found the loop running.
            _loop.start()


_loop = BackgroundLoop("checkpoints", _send_requests, _RETRY_EVERY_S, first_delay_s=1.0)
