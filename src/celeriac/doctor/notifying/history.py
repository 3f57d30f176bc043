"""Reading the recorded incidents, for the notifier, the console and the metrics."""

from __future__ import annotations

import math
from contextlib import closing

from celeriac.plan import Plan
from celeriac.records.database import has_current_schema
from celeriac.records.incidents import DEAD_LETTERS, IncidentRecord, IncidentStore


def read_incidents(plan: Plan, since: float = 0.0) -> list[IncidentRecord]:
    """Return the incidents that are open or ended after a time, newest first, without creating the records."""
    if not has_current_schema(plan.state, plan.folder):
        return []
    with closing(IncidentStore(plan.state, plan.folder)) as store:
        return store.since(since)


def read_open_incidents(plan: Plan) -> list[tuple[str, str, str]]:
    """Return the id, kind and title of each open incident that is not muted. Dead letters have their own metric."""
    return [
        (each.incident, each.kind, each.title)
        for each in read_incidents(plan, math.inf)
        if not each.is_muted and each.kind != DEAD_LETTERS
    ]
