"""The registry of all stores that hold an app's unfinished tasks, and an adapter for each store."""

from celeriac.app.pending_stores.registry import PendingTasks

__all__ = ["PendingTasks"]
