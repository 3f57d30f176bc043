"""The number of workers that each pool could use now, for an external autoscaler."""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

import msgspec

from celeriac.observe.metrics.sources import TimeLimitedSource
from celeriac.plan import Plan
from celeriac.plan.workers import expected_concurrency

#: KEDA times out after 3 s.
_READ_TIMEOUT_S = 2.5


class ReadyAndRunningTaskCounts(NamedTuple):
    """The current demand for workers.

    Attributes:
        ready: The number of tasks that additional workers could run, by queue.
        running: The number of running tasks on all hosts, by pool.
    """

    ready: Mapping[str, int]
    running: Mapping[str, int]


class WorkloadSource(Protocol):
    """Reads the current demand for workers."""

    def __call__(self) -> ReadyAndRunningTaskCounts:
        """Take a reading. This may raise any exception if the broker is unavailable."""
        ...


class DesiredPoolSize(msgspec.Struct, frozen=True, kw_only=True):
    """The number of workers that a pool could use now, and the figures behind it.

    Attributes:
        workers: (ready + running) / slots. The autoscaler rounds it up and applies the pool's bounds.
        ready: The runnable tasks of the pool's queues. A queue that two pools share counts for both.
        running: The tasks that the pool's workers are running.
        slots: The number of tasks that one worker can run concurrently.
        queues: The runnable tasks by queue.
    """

    pool: str
    workers: float
    ready: int
    running: int
    slots: int
    queues: dict[str, int]


class PoolSizeCalculator:
    """Computes the `DesiredPoolSize` of each pool of a plan."""

    def __init__(self, plan: Plan, work: WorkloadSource) -> None:
        self._plan = plan
        self._work = TimeLimitedSource("work", work, _READ_TIMEOUT_S)

    @property
    def pool_names(self) -> tuple[str, ...]:
        """The names of the plan's pools."""
        return tuple(self._plan.pools)

    def desired_size(self, pool: str) -> DesiredPoolSize | None:
        """Return a declared pool's desired size, or None if the broker does not respond in time."""
        work = self._work()
        if work is None:
            return None
        declared = self._plan.pools[pool]
        queues = {name: work.ready.get(name, 0) for name in declared.queues}
        ready, running = sum(queues.values()), work.running.get(pool, 0)
        slots = expected_concurrency(self._plan, pool)
        return DesiredPoolSize(
            pool=pool,
            workers=round((ready + running) / slots, 3),
            ready=ready,
            running=running,
            slots=slots,
            queues=queues,
        )
