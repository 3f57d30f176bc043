"""The exceptions by which flow control ends a delivery without running its task."""

from __future__ import annotations

from datetime import timedelta

from celery.exceptions import Ignore

from celeriac.errors import NotNow
from celeriac.pending.states import BlockedReason

#: How long a task waits at the broker while the coordination store is unavailable.
OUTAGE_WAIT = timedelta(seconds=5)

_REASONS: dict[str, BlockedReason] = {
    **dict.fromkeys(("FLOW-001", "FLOW-002"), "breaker"),
    **dict.fromkeys(("FLOW-005", "FLOW-006", "FLOW-007"), "rate"),
    "FLOW-013": "concurrency",
    "FLOW-030": "duplicate",
    "FLOW-040": "batch",
}


class PermitUnavailable(NotNow):
    """No permit is free, so the task must wait in a permit queue."""

    reason: BlockedReason = "concurrency"


class TaskDeferred(Ignore):
    """The task has been republished to run later. The arguments are an explanation and the reason."""

    def __str__(self) -> str:
        return str(self.args[0])


class Superseded(Ignore):
    """A newer call runs in place of this message. The argument is its task id, which may be the same."""

    def __str__(self) -> str:
        return f"superseded by {self.args[0]}"


def deferral_reason(refusal: NotNow) -> str:
    """Return why a task is deferred: a `BlockedReason`, or "limit" if the application has raised `NotNow`."""
    return refusal.reason if isinstance(refusal, PermitUnavailable) else _REASONS.get(refusal.code, "limit")
