"""Acquires and renews permits.

A pool process only acquires and releases. The worker's main process renews its permits, because a task that holds the
GIL would stop a thread in the same process from doing so.
"""

import math
import os
import socket
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from enum import Enum, auto
from typing import NamedTuple

from celeriac.coordination.permits import ORDERED_RUN, ConcurrencyPermitRequest, Permit
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.key_names import fits_in_key
from celeriac.flow.permits.held_permits import HeldPermit, SharedPermitTable
from celeriac.system.alive import lease_holder_may_be_alive
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop

#: With the store's grace period of half a lease, a dead process's permit is free after 30 seconds.
LEASE = timedelta(seconds=20)
_MAX_RUN_LENGTH = 200


class RunId(NamedTuple):
    """The name under which a run holds a permit.

    Attributes:
        unique: "host:pid:random", from which a process on the same host can tell whether the run has died.
        key: The task's key, by which the runs of a shared limit are counted.
        is_ordered: Whether no other task may overtake it. See `ORDERED_RUN`.
    """

    unique: str
    key: str = ""
    is_ordered: bool = False

    @classmethod
    def parse(cls, text: str) -> RunId:
        """Parse a stored name."""
        parts = text.removesuffix(ORDERED_RUN).split(":")
        return cls(":".join(parts[:3]), ":".join(parts[3:-1]), text.endswith(ORDERED_RUN))

    def __str__(self) -> str:
        # The last colon keeps the end of a key from being read as `ORDERED_RUN`.
        text = f"{self.unique}:{self.key}:" if self.key else self.unique
        return text + ORDERED_RUN if self.is_ordered else text


class _Refusal(Enum):
    """Why the store has refused to renew a permit."""

    #: The renewal was late, so another task may have the permit.
    EXPIRED = auto()
    #: The renewal was in time, so the store has lost its data.
    FORGOTTEN = auto()


class _Lease(NamedTuple):
    """`renewed_at` is the monotonic time before the latest request that has succeeded."""

    renewed_at: float
    refusal: _Refusal | None = None

    def seconds_left(self, now: float) -> float | None:
        if self.refusal is _Refusal.EXPIRED:
            return None
        if self.refusal is _Refusal.FORGOTTEN:
            return math.inf
        return self.renewed_at + validity_s() - now


class Acquisition(NamedTuple):
    """A permit, or None if the task must wait, and the value of the document that was read with it."""

    permit: Permit | None
    document: bytes | None


class _Permits:
    """The permits that one process holds or renews."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.own: dict[Permit, HeldPermit] = {}
        #: Whether the main process renews `own`.
        self.are_shared = False
        self.leases: dict[Permit, _Lease] = {}

    def lease_of(self, held: HeldPermit) -> _Lease:
        return self.leases.get(held.permit) or _Lease(held.acquired_at)


class HeldPermitLeases:
    """The permits of this process and, in a worker's main process, those of its pool processes.

    `release` frees the permits of dead runs, and publishes the tasks that are next.
    """

    def __init__(self, context: FlowContext, release: Callable[[list[Permit]], None]) -> None:
        self._context = context
        self._release = release
        self._permits = ProcessLocal(_Permits)
        self._table: SharedPermitTable | None = None
        # After an outage, a renewal must arrive within the grace period.
        self._loop = BackgroundLoop("permits", self._renew_permits, LEASE.total_seconds() / 20)

    def share_with_children(self) -> None:
        """Take over the permits of the pool processes that are forked from now on. `start` begins renewing them."""
        self._table = SharedPermitTable()

    def start(self) -> None:
        """Start renewing permits."""
        self._loop.start()

    def stop(self) -> None:
        """Stop renewing until the next permit is acquired."""
        self._loop.stop()

    def acquire(
        self, applicant: ConcurrencyPermitRequest, task_id: str, run: str, document: str | None = None
    ) -> Acquisition:
        """Ask for a permit, and read a document in the same request. Raises `CoordinationError` during an outage."""
        store = self._context.permits
        # Measure from before the request, so that a slow reply cannot extend the lease.
        requested_at = time.monotonic()
        value = None
        if document is None:
            permit, rival = store.acquire(applicant, run, LEASE)
        else:
            (permit, rival), value = store.acquire_and_read(applicant, run, LEASE, document)
        # A redelivery does not prove that the earlier run has ended. The death of its process does.
        has_dead_permit = bool(rival) and not lease_holder_may_be_alive(rival)
        if permit is not None and has_dead_permit and RunId.parse(run).is_ordered:
            # Only a permit under the call's own ticket keeps its turn afterwards.
            self._release([permit])
            permit = None
        if permit is None and has_dead_permit:
            permit, _ = store.acquire(applicant, run, LEASE, dead_run=rival)
            has_dead_permit = False
        if permit is not None:
            self._record(permit, HeldPermit(permit, task_id, os.getpid(), requested_at))
        if has_dead_permit:
            self._release([Permit(applicant.limit, applicant.ticket, rival)])
        return Acquisition(permit, value)

    def stop_renewing(self, permit: Permit) -> None:
        """Stop renewing the permit of a task that has ended."""
        self._record(permit, None)

    def seconds_left(self) -> dict[HeldPermit, float | None]:
        """Return how long each permit is certain to last, or None for one that the store has already taken away.

        A permit that was lost with the store's data lasts forever. The task's message may have been lost with it, and
        then nothing would run the task again.
        """
        now = time.monotonic()
        permits = self._permits.get()
        return {held: permits.lease_of(held).seconds_left(now) for held in self._renewed_here()}

    def _record(self, permit: Permit, held: HeldPermit | None) -> None:
        permits = self._permits.get()
        with permits.lock:
            if held is None:
                permits.own.pop(permit, None)
            else:
                permits.own[permit] = held
            permits.are_shared = self._table is not None and self._table.publish(list(permits.own.values()))
        if held is not None and not permits.are_shared:
            self._loop.start()

    def _renewed_here(self) -> list[HeldPermit]:
        permits = self._permits.get()
        own = [] if permits.are_shared else list(permits.own.copy().values())
        return own if self._table is None else [*own, *self._table.permits_of_children()]

    def _renew_permits(self) -> None:
        permits = self._permits.get()
        requested_at = time.monotonic()
        leases = permits.leases = {held.permit: permits.lease_of(held) for held in self._renewed_here()}
        valid = {permit: lease.renewed_at for permit, lease in leases.items() if lease.refusal is None}
        if not valid or requested_at - min(valid.values()) < LEASE.total_seconds() / 5:
            return
        results = self._context.permits.renew(list(valid), LEASE)
        # A task may have ended and released its permit in the meantime.
        still_held = {held.permit: held for held in self._renewed_here()}
        for permit, is_renewed in zip(valid, results, strict=True):
            if is_renewed:
                leases[permit] = _Lease(requested_at)
                continue
            may_have_expired = time.monotonic() >= valid[permit] + validity_s()
            leases[permit] = _Lease(
                valid[permit], _Refusal.EXPIRED if may_have_expired else _Refusal.FORGOTTEN
            )
            if permit in still_held:
                emit("flow", "limit.lapsed", limit=permit.limit, task_id=still_held[permit].task_id)


def new_run_id(key: str = "", *, is_ordered: bool = False) -> str:
    """Return the stored form of a new `RunId`. It omits a key that does not fit."""
    run = RunId(f"{socket.gethostname()[:100]}:{os.getpid()}:{os.urandom(16).hex()}", key, is_ordered)
    return str(run if fits_in_key(str(run), _MAX_RUN_LENGTH) else run._replace(key=""))


def validity_s() -> float:
    """Return how long after a renewal no other task can get the permit. It includes the store's grace period."""
    return LEASE.total_seconds() * 1.5
