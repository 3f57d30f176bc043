"""What a running worker, beat or recorder has entered in its deployment's records, and keeps there."""

import time
from contextlib import suppress
from functools import partial

from celery import Celery

from celeriac.app.deployment.broker_notes import BrokerNotes
from celeriac.app.deployment.occupancy import RENEW_EVERY_S, Occupancy, ServerOccupancy, is_inside_broker
from celeriac.app.deployment.store_record import OwnEntries
from celeriac.flow import get_flow_control
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.system.janitor import Chore

#: How often a process looks for its notes, unless it asks the broker before each renewal anyway.
_RESTORE_EVERY_S = 30.0


class Membership:
    """Renews a process's occupancy of a store, and restores its notes after the broker has lost them."""

    def __init__(self, plan: Plan, entries: OwnEntries, occupancies: list[Occupancy]) -> None:
        self._plan = plan
        self._entries = entries
        self._occupancies = occupancies
        self._notes = dict(entries.notes)
        for occupancy in occupancies:
            self._notes |= occupancy.notes
        self._restored_at = time.monotonic()

    def list_chores(self, app: Celery) -> list[Chore]:
        """Return what the janitor must repeat while the process runs."""
        servers = [it for it in self._occupancies if isinstance(it, ServerOccupancy) and it.notes]
        if servers:
            return [
                Chore("occupants", partial(self._renew, app, server), RENEW_EVERY_S) for server in servers
            ]
        if self._notes and capabilities_of(self._plan.broker).has_server:
            return [Chore("notes", self._restore_quietly, _RESTORE_EVERY_S)]
        return []

    def close(self) -> None:
        """Release this process's local files for other checkouts and deployments."""
        for occupancy in self._occupancies:
            occupancy.close()
        for presence in self._entries.presences:
            presence.close()

    def _renew(self, app: Celery, occupancy: ServerOccupancy) -> None:
        """Renew the store's entry if that is due. A process that cannot reach its broker lets it expire."""

        def reach_broker(is_entry_missing: bool) -> None:
            # A store inside the broker has just shown that the broker responds, and whether it has lost its data.
            self._restore(is_urgent=is_entry_missing or not is_inside_broker(self._plan, occupancy.url))

        # Each client library has its own errors, and the process reports an outage itself.
        with suppress(Exception):
            if occupancy.is_coordination_store:
                occupancy.renew(get_flow_control(app).context.store, reach_broker)
            else:
                with occupancy.open() as store:
                    occupancy.renew(store, reach_broker)

    def _restore_quietly(self) -> None:
        with suppress(Exception):
            self._restore(is_urgent=False)

    def _restore(self, *, is_urgent: bool) -> None:
        if is_urgent or time.monotonic() >= self._restored_at + _RESTORE_EVERY_S:
            BrokerNotes(self._plan).restore(self._notes)
            self._restored_at = time.monotonic()
