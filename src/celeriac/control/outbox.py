"""Reporting on the outbox, and flushing it on request."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING

import msgspec

from celeriac.app.pending.staged import open_outbox
from celeriac.control.acting import audited_action, format_count
from celeriac.errors import CommandError
from celeriac.plan import Plan
from celeriac.publish.draining import BrokerOutage, make_stored_message_sender
from celeriac.redaction import redacted

if TYPE_CHECKING:
    from celery import Celery


_NAMED = 10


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


def outbox_report(plan: Plan, load: Callable[[], Celery]) -> OutboxReport | None:
    """Return the state of the outbox, or None if the plan has none. Raise `SendingError` if it is unreadable."""
    if plan.outbox_url is None:
        return None
    with closing(open_outbox(plan, load)) as outbox:
        stats = outbox.stats()
        return OutboxReport(
            database=redacted(outbox.at),
            tasks=stats.tasks,
            aside=stats.aside,
            oldest_age_s=stats.oldest_age_s,
            troubles=tuple(f"{row}: {error}" for row, error in outbox.quarantined_errors(_NAMED))
            if stats.aside
            else (),
        )


def flush_outbox(plan: Plan, app: Celery, *, aside: bool = False) -> int:
    """Publish the tasks in the outbox, and return their number. With `aside`, retry quarantined tasks too.

    Raises:
        CommandError: If another process is flushing the outbox, or if the broker is unavailable.
        SendingError: If there is no outbox, or if it is unusable.
    """
    from celeriac.publish.outbox.relay import drain_outbox  # noqa: PLC0415 - importing SQLAlchemy is slow
    from celeriac.publish.outbox.store import OutboxLocked  # noqa: PLC0415

    with closing(open_outbox(plan, lambda: app)) as outbox, audited_action(plan, "send", "outbox") as entry:
        if aside:
            outbox.retry_quarantined()
        try:
            sent, _ = drain_outbox(outbox, make_stored_message_sender(app))
        except OutboxLocked as busy:
            raise CommandError(
                "UP-043",
                "another process is already flushing the outbox.",
                at=outbox.at,
                fix="wait for it; `celeriac outbox` shows how much is left",
            ) from busy
        except BrokerOutage as away:
            raise CommandError(
                "UP-044",
                f"the broker is unavailable: {str(away).rstrip('.')}. The tasks stay in the outbox.",
                at=outbox.at,
                fix="repeat this when the broker is back, or let the workers flush the outbox",
            ) from away
        entry.outcome = f"sent {format_count(sent, 'task')}"
        return sent
