"""What flow control needs to know about the tasks outside its own store. `app.pending` implements it."""

from typing import Protocol


class PendingSearch(Protocol):
    """Searches the broker, the spool and the outbox. A sender uses it only for a unique task that is late."""

    def is_task_lost(self, task_id: str, awaited_since: float, was_sent: bool) -> bool:
        """Return whether a task that has been awaited since a given time is no longer pending anywhere."""

    def is_task_in_transit(self, task_id: str) -> bool | None:
        """Return whether a task is staged or at the broker, or None if the broker cannot be searched."""
