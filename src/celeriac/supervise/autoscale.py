"""Autoscaling of the number of workers under `celeriac up`, for pools whose replicas are a range."""

import time
from collections.abc import Collection, Iterable
from pathlib import Path

from celeriac.plan import Plan, Process, worker_process
from celeriac.plan.workers import expected_concurrency
from celeriac_probe import heartbeats
lazy from celeriac.app import create_app
lazy from celeriac.app.services.backlog_polling import QueueBacklogPoller, max_wait_seconds_by_queue
lazy from celeriac.executors.autoscale import ScalingBounds, ScalingController, ScalingDecision
lazy from celeriac.observe.heartbeat import heartbeats_folder


class AutoscaledPool:
    """A pool whose number of workers varies between a minimum and a maximum."""

    def __init__(self, plan: Plan, name: str, watch: ScalingController, heartbeats: Path) -> None:
        self.name = name
        self._plan = plan
        self._controller = watch
        self._heartbeat_folder = heartbeats
        self.min_replicas, self.max_replicas = (
            plan.pools[name].replica_range.min,
            plan.pools[name].replica_range.max,
        )

    def desired_worker_count(
        self, watcher: QueueBacklogPoller, workers: Collection[str]
    ) -> ScalingDecision | None:
        """Return how many workers the pool needs, or None if the broker is unavailable.

        Args:
            watcher: Supplies the queue lengths.
            workers: The names of the pool's workers that are not draining.
        """
        snapshot = watcher.latest_snapshot()
        if snapshot is None:
            return None
        running = ended = 0
        for heartbeat in heartbeats.read_all(str(self._heartbeat_folder)):
            if heartbeat.alive and heartbeat.name.partition("@")[0] in workers:
                running, ended = running + heartbeat.busy, ended + heartbeat.ended
        return self._controller.decide_size(
            ScalingBounds(self.min_replicas, self.max_replicas),
            snapshot.sights,
            units=len(workers),
            running=running,
            ended=ended,
            now=time.monotonic(),
        )

    def next_free_worker_spec(self, taken: Collection[str]) -> Process:
        """Return a worker process with the lowest replica number whose name is not in `taken`."""
        replica = 1
        while (process := worker_process(self._plan, self.name, replica)).name in taken:
            replica += 1
        return process


class AutoscaledPoolGroup:
    """The autoscaled pools of a plan, and the watcher that polls their queues."""

    def __init__(self, pools: Iterable[AutoscaledPool], watcher: QueueBacklogPoller) -> None:
        self.pools = tuple(pools)
        self.watcher = watcher


def autoscaled_pool_names(plan: Plan) -> list[str]:
    """Return the names of the pools whose replicas are a range."""
    return [name for name, pool in plan.pools.items() if pool.replica_range.min < pool.replica_range.max]


def set_up_pool_autoscaling(plan: Plan, names: Iterable[str]) -> AutoscaledPoolGroup | None:
    """Set up autoscaling for the named pools, or return None if there are none. This imports Celery."""
    pool_names = list(names)
    if not pool_names:
        return None
    queues = list(dict.fromkeys(queue for name in pool_names for queue in plan.pools[name].queues))
    pools = [
        AutoscaledPool(
            plan,
            name,
            ScalingController(
                max_wait_seconds_by_queue(plan, plan.pools[name].queues),
                slots_each=expected_concurrency(plan, name),
            ),
            heartbeats_folder(plan),
        )
        for name in pool_names
    ]
    return AutoscaledPoolGroup(pools, QueueBacklogPoller(create_app(plan), queues, room="supervise"))
