"""Durable SQL storage for dead letters, task runs and the audit log.

The recorder writes `Letter` and `Run` objects, and operator actions update the dead letters. Queries return typed
rows, newest first. The schema is migrated automatically. Failures raise `RecordsError`, or `RecordsUnavailable` if
a retry may succeed.
"""

from celeriac.lazy_names import loaded_names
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
lazy from celeriac.records.audit import AuditEntry, AuditLog
lazy from celeriac.records.database import PRUNED_AT_ONCE
lazy from celeriac.records.letters import DeadLetterStore
lazy from celeriac.records.runs import RunStore

__dir__ = loaded_names(globals())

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
