"""Task states, and the protocol of every store that can hold an unfinished task.

Every store's implementation is in `celeriac.app.pending_stores`.
"""

from celeriac.lazy_names import loaded_names
from celeriac.pending.states import BlockedReason, FinishedState, PendingState
from celeriac.pending.store import (
    PendingCount,
    PendingStore,
    PendingTask,
    Revoke,
    StoredMessage,
    TaskFilter,
    UnsupportedOperation,
)
lazy from celeriac.pending.results import (
    PendingCounts,
    TaskExportResult,
    TaskLookupResult,
    TaskRemovalResult,
    TaskScanResult,
    UnavailableStore,
)

__dir__ = loaded_names(globals())

__all__ = [
    "BlockedReason",
    "FinishedState",
    "PendingCount",
    "PendingCounts",
    "PendingState",
    "PendingStore",
    "PendingTask",
    "Revoke",
    "StoredMessage",
    "TaskExportResult",
    "TaskFilter",
    "TaskLookupResult",
    "TaskRemovalResult",
    "TaskScanResult",
    "UnavailableStore",
    "UnsupportedOperation",
]

# A process that only sends never searches the stores.
