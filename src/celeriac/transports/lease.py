"""A process's lease on the messages that it has fetched. A thread renews it, so tasks can run for any time."""

from __future__ import annotations

import logging
import os
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from celeriac.errors import BrokerError
from celeriac.events import emit
from celeriac.system.loops import BackgroundLoop

#: The interval of the lease thread.
UPKEEP_INTERVAL_S = 0.25

logger = logging.getLogger(__name__)


class Lease(ABC):
    """A time-limited registration of this process as a consumer, which a background thread keeps renewing.

    If the lease expires, its messages are requeued and the process registers again under a new id.

    Args:
        name: The consumer's display name. Defaults to the host and process id.
        lease_s: How long the consumer may be silent.
        on_tick: Called by the lease thread every `UPKEEP_INTERVAL_S`.

    Attributes:
        waker: Wakes this process's event loop.
        renews_in_transactions: Whether a renewal holds locks in the broker across several calls.
    """

    waker: Any
    renews_in_transactions = False

    def __init__(self, *, name: str | None, lease_s: float, on_tick: Callable[[], None]) -> None:
        self._host = socket.gethostname()
        self._name = name or f"{self._host}:{os.getpid()}"
        self._lease_s = lease_s
        self._on_tick = on_tick
        self._pid = os.getpid()
        self._state_lock = threading.RLock()
        self._is_closed = False
        self._renewal_lock = threading.Lock()
        self._is_suspended = False
        interval_s = min(UPKEEP_INTERVAL_S, lease_s / 5)
        self._loop = BackgroundLoop(
            "lease",
            self._run_lease_upkeep,
            interval_s,
            first_delay_s=interval_s,
            on_error=_report_lease_error,
        )

    @property
    def length_s(self) -> float:
        """How long the consumer may be silent."""
        return self._lease_s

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

    def close(self) -> None:
        """Requeue the unacknowledged messages and disconnect. This does nothing in a forked child."""
        if os.getpid() != self._pid or self._is_closed:
            return
        self._is_closed = True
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

    def suspend_renewals(self) -> None:
        """Stop renewing the lease in this process if renewals use transactions. The parent process renews it instead.

        A task that holds the GIL could stop the lease thread inside a transaction, which would block other processes.
        """
        if self.renews_in_transactions:
            with self._renewal_lock:
                self._is_suspended = True

    def resume_renewals(self) -> None:
        """Undo `suspend_renewals`. A due renewal happens now, because the next task may suspend them again."""
        if self._is_suspended:
            with self._renewal_lock:
                self._is_suspended = False
                try:
                    self._renew_and_reap_if_due()
                except BrokerError as error:
                    _report_lease_error(error)

    def _run_lease_upkeep(self) -> None:
        with self._renewal_lock:
            if not self._is_suspended:
                self._renew_and_reap_if_due()
        self._on_tick()


def _report_lease_error(error: Exception) -> None:
    # Renewals fail for as long as an outage lasts, so this is the report that includes the code and the fix.
    emit("broker", "broker.trouble", error=str(error) if isinstance(error, BrokerError) else repr(error))
