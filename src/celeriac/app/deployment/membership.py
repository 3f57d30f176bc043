"""What a running worker, beat or recorder has entered in its deployment's records, and keeps there."""

import time
from contextlib import suppress

from celery import Celery

from celeriac.app.deployment.broker_notes import BrokerNotes
from celeriac.app.deployment.coordination_claim import (
    RENEW_EVERY_S,
    CoordinationClaim,
    is_store_inside_broker,
)
from celeriac.app.deployment.store_record import OwnEntries
from celeriac.flow import get_flow_control
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.system.janitor import Chore

#: How often a process looks for its notes, unless it asks the broker before each renewal anyway.
_RESTORE_EVERY_S = 30.0


class Membership:
    """Renews a process's claim, and restores its notes after the broker has lost them."""

    def __init__(self, plan: Plan, entries: OwnEntries, claim: CoordinationClaim) -> None:
        self._plan = plan
        self._entries = entries
        self._claim = claim
        self._notes = entries.notes | claim.notes
        self._restored_at = time.monotonic()

    def list_chores(self, app: Celery) -> list[Chore]:
        """Return what the janitor must repeat while the process runs."""
        if self._claim.expires:
            return [Chore("claims", lambda: self.renew(app), RENEW_EVERY_S)]
        if self._notes and capabilities_of(self._plan.broker).has_server:
            return [Chore("notes", self._restore_quietly, _RESTORE_EVERY_S)]
        return []

    def renew(self, app: Celery) -> None:
        """Renew the claim if that is due. A worker that cannot reach its broker lets it expire."""
        # Each client library has its own errors, and the worker reports an outage itself.
        with suppress(Exception):
            self._claim.renew(get_flow_control(app).context.store, self._reach_broker)

    def close(self) -> None:
        """Release this process's local files for other checkouts and deployments."""
        self._claim.close()
        for presence in self._entries.presences:
            presence.close()

    def _reach_broker(self, is_claim_missing: bool) -> None:
        # A store inside the broker has just shown that the broker responds, and whether it has lost its data.
        self._restore(is_urgent=is_claim_missing or not is_store_inside_broker(self._plan))

    def _restore_quietly(self) -> None:
        with suppress(Exception):
            self._restore(is_urgent=False)

    def _restore(self, *, is_urgent: bool) -> None:
        if is_urgent or time.monotonic() >= self._restored_at + _RESTORE_EVERY_S:
            BrokerNotes(self._plan).restore(self._notes)
            self._restored_at = time.monotonic()
