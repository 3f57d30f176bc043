"""Acquires, renews and releases the permits of this process."""

from __future__ import annotations

import os
import socket
from datetime import timedelta
from uuid import uuid4

from celeriac.alive import lease_holder_may_be_alive
from celeriac.coordination.permits import ConcurrencyPermitRequest, ParkedMessage, Permit
from celeriac.errors import CoordinationError
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.stores.forks import ProcessLocal
from celeriac.stores.loops import BackgroundLoop

#: With the store's grace period of half a lease, a dead process's permit is free after 30 seconds.
LEASE = timedelta(seconds=20)
_RENEW_EVERY_S = 5.0
#: After an outage, a renewal must arrive within the grace period.
_RETRY_AFTER_S = 1.0


class HeldPermitLeases:
    """The permits that this process holds. A background loop renews them."""

    def __init__(self, context: FlowContext) -> None:
        self._context = context
        self._held: ProcessLocal[set[Permit]] = ProcessLocal(set)
        self._loop = BackgroundLoop(
            "permits", self._renew_permits, _RETRY_AFTER_S, first_delay_s=_RENEW_EVERY_S
        )

    def acquire(self, applicant: ConcurrencyPermitRequest) -> Permit | None:
        """Return a permit, or None if the task must wait. Raises `CoordinationError` during an outage."""
        permits = self._context.permits
        run = f"{socket.gethostname()[:100]}:{os.getpid()}:{uuid4().hex}"
        permit, rival = permits.acquire(applicant, run, LEASE)
        # A redelivery does not prove that the earlier run has ended. The death of its process does.
        if permit is None and rival and not lease_holder_may_be_alive(rival):
            permit, _ = permits.acquire(applicant, run, LEASE, dead_run=rival)
        if permit is not None:
            self._held.get().add(permit)
            self._loop.start()
        return permit

    def release(self, permit: Permit, reserve_for: timedelta) -> list[ParkedMessage]:
        """Release a permit, and return the next hand-offs. During an outage, the lease is left to expire."""
        self._held.get().discard(permit)
        try:
            return self._context.permits.release(permit, reserve_for)
        except CoordinationError as error:
            lease_s = LEASE.total_seconds() * 1.5
            emit("flow", "limit.unleft", limit=permit.limit, lease_s=lease_s, error=error.message)
            return []

    def _renew_permits(self) -> float:
        held = self._held.get()
        permits = list(held.copy())
        renewed = self._context.permits.renew(permits, LEASE) if permits else []
        for permit, is_renewed in zip(permits, renewed, strict=True):
            if not is_renewed and permit in held:
                held.discard(permit)
                emit("flow", "limit.lapsed", limit=permit.limit, task_id=permit.ticket)
        return _RENEW_EVERY_S
