"""Reporting on the outbox, and flushing it on request."""

from contextlib import closing

import msgspec
lazy from celery import Celery

from celeriac.app.pending_stores.staged import open_outbox
from celeriac.control.acting import audited_action
from celeriac.errors import CommandError
from celeriac.plan import Plan
from celeriac.publish.draining import BrokerOutage, make_stored_message_sender
from celeriac.redaction import redacted
from celeriac.runtime import System
from celeriac.units import format_count
lazy from celeriac.publish.outbox.databases import outbox_not_configured_error
lazy from celeriac.publish.outbox.relay import drain_outbox_completely
lazy from celeriac.publish.outbox.store import Outbox, OutboxLocked

_MAX_LISTED_ERRORS = 10


class OutboxReport(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of the outbox.

    Attributes:
        tasks: Committed tasks that are waiting to be published.
        aside: Quarantined tasks, which could not be published.
        troubles: The errors of the first ten quarantined tasks.
    """

    database: str
    tasks: int
    aside: int
    oldest_age_s: float | None
    troubles: tuple[str, ...] = ()


def read_outbox_report(system: System) -> OutboxReport | None:
    """Return the state of the outbox, or None if the plan has none. Raise `SendingError` if it is unreadable."""
    plan = system.plan
    if plan.outbox_url is None:
        return None
    tasks, aside, ages_s, troubles = 0, 0, list[float](), list[str]()
    for url in plan.outbox_urls:
        with closing(open_outbox(system, url)) as outbox:
            stats = outbox.stats()
            tasks, aside = tasks + stats.tasks, aside + stats.aside
            if stats.oldest_age_s is not None:
                ages_s.append(stats.oldest_age_s)
            if stats.aside:
                troubles += (
                    f"{row}: {error}" for row, error in outbox.quarantined_errors(_MAX_LISTED_ERRORS)
                )
    return OutboxReport(
        database=redacted(plan.outbox_url),
        tasks=tasks,
        aside=aside,
        oldest_age_s=max(ages_s, default=None),
        troubles=tuple(troubles[:_MAX_LISTED_ERRORS]),
    )


def flush_outbox(plan: Plan, app: Celery, *, aside: bool = False) -> int:
    """Publish the tasks in the outbox, and return their number. With `aside`, retry quarantined tasks too.

    Raises:
        CommandError: If another process is flushing the outbox, or if the broker is unavailable.
        SendingError: If there is no outbox, or if it is unusable.
    """
    if plan.outbox_url is None:
        raise outbox_not_configured_error(plan)
    sent = 0
    with audited_action(plan, "send", "outbox") as entry:
        for url in plan.outbox_urls:
            with closing(open_outbox(System.loaded(plan, app), url)) as outbox:
                if aside:
                    outbox.retry_quarantined()
                sent += _flush_table(outbox, app)
        entry.outcome = f"sent {format_count(sent, 'task')}"
    return sent


def _flush_table(outbox: Outbox, app: Celery) -> int:
    try:
        sent = drain_outbox_completely(outbox, make_stored_message_sender(app))
    except OutboxLocked as busy:
        raise CommandError(
            "UP-043",
            "another process is already flushing the outbox.",
            at=outbox.at,
            fix="wait for it; `celeriac outbox` shows how much is left",
        ) from busy
    except BrokerOutage as outage:
        raise CommandError(
            "UP-044",
            f"the broker is unavailable: {str(outage).rstrip('.')}. The tasks stay in the outbox.",
            at=outbox.at,
            fix="repeat this when the broker is back, or let the workers flush the outbox",
        ) from outage
    return sent
