"""Task states, and the protocol of every store that can hold an unfinished task.

Every store's implementation is in `celeriac.app.pending`.
"""

from celeriac.pending.results import (
    PendingCounts,
    TaskExportResult,
    TaskLookupResult,
    TaskRemovalResult,
    TaskScanResult,
    UnavailableStore,
)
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
