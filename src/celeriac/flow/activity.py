"""Tells a worker's background loops whether it is idle, so that they can poll slowly."""

from celery.worker import state


class WorkerActivity:
    """Observes the tasks of the worker in this process."""

    def __init__(self) -> None:
        self._started = 0

    def has_run_tasks(self) -> bool:
        """Return whether a task is running, or has started since the last call."""
        before = self._started
        self._started = sum(dict(state.total_count).values())
        return self._started != before or bool(state.active_requests)
