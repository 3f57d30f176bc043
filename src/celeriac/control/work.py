"""The readings that the metrics server takes from the broker and the workers."""

from __future__ import annotations

from collections import Counter
from typing import Any

from celeriac.app.brokers import supports_remote_control
from celeriac.app.pending import PendingTasks
from celeriac.app.pending.demand import count_runnable_tasks
from celeriac.app.pending.monitor import PendingTaskCounter
from celeriac.control.broker import LoadApp, list_live_consumers, queue_states_with_consumer_counts
from celeriac.control.worker_queries import live_local_worker_heartbeats, pool_of_worker
from celeriac.observe.metrics.scaling import ReadyAndRunningTaskCounts
from celeriac.observe.metrics.sources import BrokerQueueStates
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of

__all__ = ["BrokerQueueStateReader", "RunnableAndRunningTaskCounter", "pool_of_worker"]

#: KEDA waits 3 s for an answer. These two timeouts must fit into that together.
_STORE_TIMEOUT_S = 1.4
_REPLY_TIMEOUT_S = 1.0


class BrokerQueueStateReader:
    """A `BrokerSource` that keeps its connection open between scrapes."""

    def __init__(self, plan: Plan, load: LoadApp) -> None:
        self._plan = plan
        self._load = load
        self._broker = PendingTasks(plan, load).broker

    def __call__(self) -> BrokerQueueStates:
        self._broker.count()
        return BrokerQueueStates(
            queues=queue_states_with_consumer_counts(self._plan, self._broker, self._load, age_if_empty=0.0)
        )


class RunnableAndRunningTaskCounter:
    """A `WorkloadSource` that counts the runnable tasks of all stores, and the running tasks of each pool."""

    def __init__(self, plan: Plan, load: LoadApp) -> None:
        self._plan = plan
        self._load = load
        self._monitor = PendingTaskCounter(plan, load, _STORE_TIMEOUT_S)

    def __call__(self) -> ReadyAndRunningTaskCounts:
        runnable = count_runnable_tasks(self._plan, self._monitor.count())
        running: Counter[str] = Counter()
        for worker, count in self._count_running_tasks_by_worker():
            running[pool_of_worker(worker)] += count
        return ReadyAndRunningTaskCounts(runnable, running)

    def _count_running_tasks_by_worker(self) -> list[tuple[str, int]]:
        if capabilities_of(self._plan.broker).has_view:
            return [(consumer.name, consumer.running) for consumer in list_live_consumers(self._plan)]
        app = self._load()
        if not supports_remote_control(app):
            return [
                (heartbeat.name, heartbeat.busy) for heartbeat in live_local_worker_heartbeats(self._plan)
            ]
        active: dict[str, Any] = app.control.inspect(timeout=_REPLY_TIMEOUT_S).active() or {}
        return [(worker, len(tasks)) for worker, tasks in active.items()]
