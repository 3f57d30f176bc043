"""Durable SQL storage for dead letters, task runs and the audit log.

The recorder writes `Letter` and `Run` objects, and operator actions update the dead letters. Queries return typed
rows, newest first. The schema is migrated automatically. Failures raise `RecordsError`, or `RecordsUnavailable` if
a retry may succeed.
"""

from typing import TYPE_CHECKING

from celeriac.records.letter import (
    FailureSummary,
    Letter,
    LetterCount,
    LetterFilter,
    State,
    escape_for_storage,
    fault_id,
)
from celeriac.records.run import (
    COUNTED_MAX,
    FINAL,
    RUN_STATES,
    SIGHTINGS_MAX,
    Description,
    EventDetail,
    PlannedStep,
    Run,
    RunError,
    RunEvent,
    RunFilter,
    RunOutcome,
    RunRecord,
    RunState,
    SearchPage,
    Tag,
    latest_generation,
    merge_runs,
    sort_events,
    without_blocked_starts,
)
from celeriac.system.exports import lazy_exports

if TYPE_CHECKING:
    from celeriac.records.audit import AuditEntry, AuditLog
    from celeriac.records.database import PRUNED_AT_ONCE
    from celeriac.records.letters import DeadLetterStore
    from celeriac.records.runs import RunStore


__all__ = [
    "COUNTED_MAX",
    "FINAL",
    "PRUNED_AT_ONCE",
    "RUN_STATES",
    "SIGHTINGS_MAX",
    "AuditEntry",
    "AuditLog",
    "DeadLetterStore",
    "Description",
    "EventDetail",
    "FailureSummary",
    "Letter",
    "LetterCount",
    "LetterFilter",
    "PlannedStep",
    "Run",
    "RunError",
    "RunEvent",
    "RunFilter",
    "RunOutcome",
    "RunRecord",
    "RunState",
    "RunStore",
    "SearchPage",
    "State",
    "Tag",
    "escape_for_storage",
    "fault_id",
    "latest_generation",
    "merge_runs",
    "sort_events",
    "without_blocked_starts",
]

# These need SQLAlchemy. Workers create dead letters, but never read the records.
__getattr__ = lazy_exports(__name__, ".database", ".audit", ".letters", ".runs")
