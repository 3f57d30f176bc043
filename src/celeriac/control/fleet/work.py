"""The readings that the metrics server takes from the broker and the workers."""

from collections import Counter
from collections.abc import Iterable
from typing import Any

from celeriac.app.pending_stores import PendingTasks
from celeriac.app.pending_stores.demand import count_runnable_tasks
from celeriac.app.pending_stores.monitor import PendingTaskCounter
from celeriac.app.setup.broker_selection import supports_remote_control
from celeriac.control.broker import list_live_consumers, queue_states_with_consumer_counts
from celeriac.control.fleet.worker_queries import live_local_worker_heartbeats, pool_of_worker
from celeriac.observe.metrics.scaling import ReadyAndRunningTaskCounts
from celeriac.observe.metrics.sources import BrokerQueueStates
from celeriac.pending import PendingCounts
from celeriac.plan.brokers import capabilities_of
from celeriac.runtime import System

__all__ = ["BrokerQueueStateReader", "RunnableAndRunningTaskCounter", "pool_of_worker"]

#: KEDA waits 3 s for an answer. These two timeouts must fit into that together.
_STORE_TIMEOUT_S = 1.4
_REPLY_TIMEOUT_S = 1.0


class BrokerQueueStateReader:
    """A `BrokerSource` that keeps its connection open between scrapes."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._broker = PendingTasks(system).broker

    def __call__(self) -> BrokerQueueStates:
        self._broker.count()
        return BrokerQueueStates(
            queues=queue_states_with_consumer_counts(self._system, self._broker, age_if_empty=0.0)
        )


class RunnableAndRunningTaskCounter:
    """A `WorkloadSource` that counts the runnable tasks of all stores, and the running tasks of each pool."""

    def __init__(self, system: System) -> None:
        self._plan = system.plan
        self._system = system
        self._monitor = PendingTaskCounter(system, _STORE_TIMEOUT_S)

    def __call__(self) -> ReadyAndRunningTaskCounts:
        counts = self._monitor.count()
        return ReadyAndRunningTaskCounts(
            count_runnable_tasks(self._plan, counts), self._count_running(counts)
        )

    def _count_running(self, counts: PendingCounts) -> Counter[str]:
        broker = capabilities_of(self._plan.broker, self._plan.celery.get("broker_transport"))
        if broker.has_view and broker.shows_workers:
            return _sum_by_pool((item.name, item.running) for item in list_live_consumers(System(self._plan)))
        app = self._system.app
        can_ask_workers = supports_remote_control(app)
        if can_ask_workers:
            active: dict[str, Any] = app.control.inspect(timeout=_REPLY_TIMEOUT_S).active() or {}
            running = _sum_by_pool((worker, len(tasks)) for worker, tasks in active.items())
        else:
            running = _sum_by_pool(
                (item.name, item.busy) for item in live_local_worker_heartbeats(self._plan)
            )
        # The broker's own counts stand in for workers that are on other hosts, too busy to reply, or lost.
        pools = self._plan.pools
        explained = {
            queue for name in running if can_ask_workers and name in pools for queue in pools[name].queues
        }
        has_only_known_workers = can_ask_workers and set(running) <= set(pools)
        for name, pool in pools.items():
            queues = [queue for queue in pool.queues if queue not in explained]
            held = sum(counts.known_task_count(queue, "reserved") for queue in queues)
            if not held and has_only_known_workers and any(map(self._may_hold_uncounted_tasks, queues)):
                held = 1
            running[name] = max(running[name], held)
        return running

    def _may_hold_uncounted_tasks(self, queue: str) -> bool:
        """Return whether a queue has a consumer whose messages the broker does not count, as on plain AMQP."""
        state = self._monitor.broker.queue_states.get(queue)
        return state is not None and state.unacked is None and bool(state.consumers)


def _sum_by_pool(counts_by_worker: Iterable[tuple[str, int]]) -> Counter[str]:
    running: Counter[str] = Counter()
    for worker, count in counts_by_worker:
        running[pool_of_worker(worker)] += count
    return running
