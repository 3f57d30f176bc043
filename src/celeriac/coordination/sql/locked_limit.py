"""One limit inside a SQL transaction. No method waits for the server: a result is a function to be called later."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta

from celeriac.coordination.permits import (
    ORDERED_RUN,
    AcquirePermitResult,
    ConcurrencyPermitRequest,
    ParkedMessage,
    Permit,
    make_second_ticket_for_task,
)
from celeriac.coordination.sql import permit_statements as sql
from celeriac.coordination.sql.transaction import Reply, Transaction

ReadHandoffs = Callable[[], list[ParkedMessage]]


def lock_limits(transaction: Transaction, capacities: Mapping[str, int | None]) -> dict[str, LockedLimit]:
    """Lock limits in order of their names, and create the missing ones. A capacity of None keeps the stored one."""
    names = sorted(capacities)
    for name in names:
        transaction.add(sql.LOCK, limit=name, capacity=capacities[name])
    transaction.read_clock()
    return {name: LockedLimit(transaction, name) for name in names}


class LockedLimit:
    """A limit whose row is locked until the transaction ends."""

    def __init__(self, transaction: Transaction, name: str) -> None:
        self._transaction = transaction
        self.name = name

    def add(self, statement: str, **values: object) -> Reply:
        """Add a statement about this limit to the transaction."""
        return self._transaction.add(statement, limit=self.name, **values)

    def reserve(self, ticket: str, ttl: timedelta, mark: str | None = None) -> None:
        self.add(sql.RESERVE, ticket=ticket, mark=mark, ttl_s=ttl.total_seconds())

    def remove_reservation(self, ticket: str, place: int | None) -> None:
        self.add(sql.DELETE_RESERVATION, ticket=ticket, place=_as_in_message(place))

    def acquire(
        self, applicant: ConcurrencyPermitRequest, run: str, ttl: timedelta, dead_run: str
    ) -> Callable[[], AcquirePermitResult]:
        values = {
            "ticket": applicant.ticket,
            "alias": make_second_ticket_for_task(applicant.ticket, run),
            "capacity": applicant.capacity,
            "place": _as_in_message(applicant.place),
            "position": applicant.position,
            "run": run,
            "dead_run": dead_run,
            "is_ordered": run.endswith(ORDERED_RUN),
        }
        self._expire_leases()
        read_rival = self.add(sql.READ_RIVAL, **values)
        read_grant = self.add(sql.GRANT_IF_NEXT, **values, **_lease(ttl))
        if dead_run:
            self.add(sql.DELETE_DEAD_PERMIT_IF_FULL, **values)
        self.add(sql.DELETE_RESERVATION_IF_RUNNING, **values)
        # A reservation that is left belongs to a task that has found no free permit.
        self.add(sql.MAKE_RESERVATION_PROVISIONAL, **values)
        self.add(sql.SWEEP_IF_GRANTED, **values, delay_s=ttl.total_seconds())

        def read_result() -> AcquirePermitResult:
            permit = next((Permit(self.name, ticket, run) for (ticket,) in read_grant()), None)
            rival = next((other for (other,) in read_rival()), "")
            return AcquirePermitResult(permit, rival)

        return read_result

    def renew(self, permit: Permit, ttl: timedelta) -> Reply:
        """Extend a lease. The reply has no row if the permit has been lost."""
        return self.add(sql.RENEW, ticket=permit.ticket, run=permit.run, **_lease(ttl))

    def release(self, permit: Permit, reserve_for: timedelta) -> None:
        if reserve_for:
            self.add(
                sql.RESERVE_IF_HELD, ticket=permit.ticket, run=permit.run, ttl_s=reserve_for.total_seconds()
            )
        self.add(sql.DELETE_PERMIT, ticket=permit.ticket, run=permit.run)

    def start_handoffs(self, *, expire: bool = False) -> ReadHandoffs:
        """Free the permits that have expired, and then do the same as `continue_handoffs`."""
        self._expire_leases()
        self.add(sql.DELETE_EXPIRED_RESERVATIONS, expire=expire)
        return self.continue_handoffs()

    def continue_handoffs(self) -> ReadHandoffs:
        """Repeat the overdue hand-offs, start one for each free permit, and schedule the next sweep."""
        # This comes first, because it counts the overdue hand-offs to leave room for them.
        read_started = self.add(sql.START_HANDOFFS)
        read_overdue = self.add(sql.READ_OVERDUE_HANDOFFS)
        self.add(sql.RESTART_OVERDUE_HANDOFFS)
        self.add(sql.SWEEP_AT_NEXT_EXPIRY)

        def read_handoffs() -> list[ParkedMessage]:
            started = [(ticket, message) for _, ticket, message in sorted(read_started())]
            rows = [*read_overdue(), *started]
            return [ParkedMessage(self.name, ticket, bytes(message)) for ticket, message in rows]

        return read_handoffs

    def _expire_leases(self) -> None:
        self.add(sql.RESERVE_FOR_LOST_ORDERED_RUNS)
        self.add(sql.DELETE_LOST_LEASES)
        self.add(sql.START_GRACE_PERIODS)


def _lease(ttl: timedelta) -> dict[str, float]:
    ttl_s = ttl.total_seconds()
    return {"ttl_s": ttl_s, "grace_ms": int(ttl_s * 1000 / 2)}


def _as_in_message(place: int | None) -> bytes | None:
    return None if place is None else str(place).encode()
