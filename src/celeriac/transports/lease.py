"""A process's lease on the messages that it has fetched. A thread renews it, so tasks can run for any time."""

import logging
import os
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.system.janitor import Chore, get_janitor
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.lease_timing import LeaseTiming

#: An event loop that has run within this share of a tick has been woken by something other than the previous tick.
_RECENT_SHARE = 0.9

logger = logging.getLogger(__name__)


class Lease(ABC):
    """A time-limited registration of this process as a consumer, which a background thread keeps renewing.

    If the lease expires, its messages are requeued and the process registers again under a new id.

    Args:
        name: The consumer's display name. Defaults to the host and process id.
        lease_s: How long the consumer may be silent.
        on_tick: Called by the lease thread. It returns whether it must be called every `timing.tick_s`.

    Attributes:
        timing: When to renew the lease, and when to give it up.
        waker: Wakes this process's event loop.
        loop_ran_at: The monotonic time of that loop's latest iteration.
    """

    waker: Any

    def __init__(self, *, name: str | None, lease_s: float, on_tick: Callable[[], bool]) -> None:
        self._host = socket.gethostname()
        self._name = name or f"{self._host}:{os.getpid()}"
        self.timing = LeaseTiming(lease_s)
        self._on_tick = on_tick
        self._pid = os.getpid()
        self._state_lock = threading.RLock()
        self._is_closed = False
        self._chores: tuple[Chore, ...] = ()
        self._is_idle = False
        self.loop_ran_at = 0.0
        self._loop = BackgroundLoop(
            "lease",
            self._run_lease_upkeep,
            self.timing.tick_s,
            first_delay_s=self.timing.tick_s,
            on_error=report_lease_error,
        )

    @property
    @abstractmethod
    def age_s(self) -> float:
        """The time since the last successful renewal was requested."""

    @abstractmethod
    def register_queue(self, queue: str) -> None:
        """Register as a consumer of a queue."""

    @abstractmethod
    def unregister_queue(self, queue: str) -> None:
        """Unregister as a consumer of a queue."""

    @abstractmethod
    def _renew_and_reap_if_due(self) -> None:
        """Renew this lease, and requeue the messages of consumers whose lease has expired, if either is due."""

    @abstractmethod
    def _requeue_messages_and_end_lease(self) -> None:
        """Requeue the unacknowledged messages and end the lease."""

    @abstractmethod
    def _disconnect(self) -> None:
        """Close the lease's connections."""

    def _start(self, *chores: Chore) -> None:
        """Start renewing, and have the janitor run the broker's chores for as long as the lease lasts."""
        self._chores = chores
        get_janitor().add(*chores)
        self._loop.start()

    def close(self) -> None:
        """Requeue the unacknowledged messages and disconnect. This does nothing in a forked child."""
        if os.getpid() != self._pid or self._is_closed:
            return
        self._is_closed = True
        get_janitor().remove(*self._chores)
        self._loop.stop(timeout_s=5.0)
        try:
            self._requeue_messages_and_end_lease()
        except BrokerError as error:
            # The lease will expire, and another consumer will then requeue the messages.
            logger.warning(
                "could not requeue unacknowledged tasks, which will be redelivered when the lease expires: %s",
                error.message,
            )
        self._disconnect()

    def start_frequent_upkeep(self) -> None:
        """End the lease thread's long sleep, because messages have been fetched."""
        if self._is_idle:
            self._is_idle = False
            self._loop.wake()

    def _run_lease_upkeep(self) -> float | None:
        try:
            self._renew_and_reap_if_due()
        finally:
            # The event loop needs no timer of its own to poll and to check its connections.
            tick_s = self.timing.idle_tick_s if self._is_idle else self.timing.tick_s
            if time.monotonic() - self.loop_ran_at > tick_s * _RECENT_SHARE:
                self.waker.wake(is_news=False)
        # Set the flag first, so that a fetch during the tick is not missed.
        self._is_idle = True
        if self._on_tick():
            self._is_idle = False
            return None
        return self.timing.idle_tick_s


def report_lease_error(error: Exception) -> None:
    """Log why renewals fail. They do so for as long as an outage lasts, so this includes the code and the fix."""
    emit("broker", "broker.trouble", error=str(error) if isinstance(error, BrokerError) else repr(error))
