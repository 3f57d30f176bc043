"""Repeated counts of pending tasks for a long-running process, with a deadline for each store."""

lazy from celery import Celery

from celeriac.app.pending_stores.registry import PendingTasks
from celeriac.errors import BrokerUnavailable
from celeriac.observe.metrics.sources import TimeLimitedSource
from celeriac.pending import PendingCounts, UnavailableStore
from celeriac.plan import Plan
from celeriac.runtime import System


def count_ready_tasks(plan: Plan, app: Celery) -> PendingCounts:
    """Count the tasks that are ready for a worker, on connections that are closed afterwards."""
    with PendingTasks(System.loaded(plan, app)) as pending:
        return pending.count(["ready"])


class PendingTaskCounter:
    """Counts all stores concurrently, so that a store that hangs cannot hide the others. Thread-safe."""

    def __init__(self, system: System, timeout_s: float = 3.0) -> None:
        pending = PendingTasks(system)
        self.broker = pending.broker
        self._readers = [
            (store, TimeLimitedSource(store.name, store.count, timeout_s)) for store in pending.stores
        ]

    def count(self) -> PendingCounts:
        """Count the tasks of each store that answers in time."""
        for _, reader in self._readers:
            reader.prefetch()
        counts, gaps = {}, []
        for store, reader in self._readers:
            if (reading := reader()) is not None:
                counts[store.name] = reading
                continue
            error = BrokerUnavailable(
                "BROKER-646",
                f"the {store.name} could not be read: {reader.failure}",
                fix="run `celeriac doctor`, which checks the connection to each store",
            )
            gaps.append(UnavailableStore(store.name, tuple(store.states), error))
        return PendingCounts(counts, tuple(gaps))
