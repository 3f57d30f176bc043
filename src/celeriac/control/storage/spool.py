"""Reporting on this host's spool, and flushing it on request."""

import time

import msgspec
lazy from celery import Celery

from celeriac.control.acting import audited_action
from celeriac.errors import CommandError
from celeriac.plan import Plan
from celeriac.publish.amqp import open_spool
from celeriac.publish.draining import BrokerOutage, drain_spool, make_stored_message_sender
from celeriac.publish.spool import Spool
from celeriac.units import format_count


class SpoolReport(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a spool.

    Attributes:
        tasks: Tasks that are waiting for the broker.
        aside: Quarantined tasks, which could not be published.
        troubles: The errors of the first ten quarantined records.
    """

    path: str
    tasks: int
    aside: int
    size_bytes: int
    max_size_bytes: int
    oldest_age_s: float | None
    troubles: tuple[str, ...] = ()


def read_spool_report(plan: Plan) -> SpoolReport | None:
    """Return the state of this host's spool, or None if the plan has none. Raise `NotSent` if it is unusable."""
    spool = open_spool(plan)
    if spool is None:
        return None
    stats = spool.stats()
    return SpoolReport(
        path=str(spool.path),
        tasks=stats.tasks,
        aside=stats.aside,
        size_bytes=stats.size_bytes,
        max_size_bytes=spool.max_size_bytes,
        oldest_age_s=None if stats.oldest is None else max(time.time() - stats.oldest, 0.0),
        troubles=tuple(f"{number}: {error}" for number, error in spool.quarantined_errors()[:10])
        if stats.aside
        else (),
    )


def flush_spool(plan: Plan, app: Celery, *, aside: bool = False) -> int:
    """Publish the spooled tasks, and return their number. With `aside`, retry quarantined tasks too.

    Raises:
        CommandError: If the plan has no spool, another process is flushing it, or the broker is unavailable.
    """
    spool = _open_spool_or_raise(plan)
    if not spool.path.exists():
        return 0
    if aside:
        spool.retry_quarantined()
    with spool.try_acquire_drain_lock() as has_lock:
        if not has_lock:
            raise CommandError(
                "UP-040",
                "another process is already flushing the spool.",
                at=str(spool.path),
                fix="wait for it; `celeriac spool` shows how much is left",
            )
    try:
        with audited_action(plan, "send", f"spool {spool.path}") as entry:
            sent = drain_spool(spool, make_stored_message_sender(app))
            entry.outcome = f"sent {format_count(sent, 'task')}"
            return sent
    except BrokerOutage as outage:
        raise CommandError(
            "UP-041",
            f"the broker is unavailable: {str(outage).rstrip('.')}. The tasks stay in the spool.",
            at=str(spool.path),
            fix="repeat this when the broker is back, or let the plan's processes flush the spool",
        ) from outage


def _open_spool_or_raise(plan: Plan) -> Spool:
    spool = open_spool(plan)
    if spool is None:
        raise CommandError(
            "UP-042",
            "the plan has no spool.",
            at=str(plan.source) if plan.source else None,
            fix="add [sending.spool]",
        )
    return spool
