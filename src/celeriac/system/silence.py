"""Shorter timeouts for servers that have stopped responding, once the process has been told to stop.

A process makes a dozen calls while it exits. If each waited for its full timeout, an outage would delay the exit by
more than a minute. A worker keeps the usual timeouts until its last task has ended.
"""

from collections.abc import Hashable

from celeriac.system.deadlines import time_left_s
from celeriac.system.stopping import has_received_stop_signal
lazy from celeriac.system.pool_process import SLOT
lazy from celeriac.system.running_tasks import RUNNING

#: How long a stopping process waits for a silent server. One reply restores the usual timeout.
STOPPING_TIMEOUT_S = 0.3
#: The time for the result and the acknowledgement of a worker's last task.
_LAST_OUTCOME_S = 6.0

_silent_servers: set[Hashable] = set()


def record_timeout(server: Hashable) -> None:
    """Record that a server, such as a host and a port, has not responded in time."""
    _silent_servers.add(server)


def record_reply(server: Hashable) -> None:
    """Record that a server has responded."""
    _silent_servers.discard(server)


def timeout_for_s(server: Hashable, usual_s: float) -> float:
    """Return how long to wait for a server, given the current deadline and whether the process is stopping."""
    return time_left_s(min(usual_s, STOPPING_TIMEOUT_S) if is_given_up(server) else usual_s)


def is_given_up(server: Hashable) -> bool:
    """Return whether the process is stopping, and its last wait for this server has timed out."""
    return server in _silent_servers and is_stopping()


def is_stopping() -> bool:
    """Return whether this process, or the worker that it belongs to, has been told to stop and runs no more tasks."""
    return (has_received_stop_signal() or SLOT.is_worker_stopping) and not RUNNING.has_any


def is_storing_last_outcome() -> bool:
    """Return whether a stopping worker's last task has just ended, so that the usual timeouts still apply."""
    return RUNNING.idle_s < _LAST_OUTCOME_S
