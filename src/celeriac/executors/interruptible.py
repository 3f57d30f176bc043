"""Which tasks an executor can interrupt, and the limits that a partition can exceed because it cannot."""

import threading
from collections.abc import Iterator
from typing import Any

from celery import Celery
lazy from celery.concurrency.base import BasePool

from celeriac.errors import PlanError
from celeriac.executors.time_limits import list_task_names, may_task_be_routed_to_queues
from celeriac.plan import Plan, Policy, Unique, pool_with_profile_defaults
from celeriac.plan.executors import ExecutorCapabilities, executor_named
from celeriac.protocols import BoundTask
from celeriac.tasks.coroutines import is_async_function
from celeriac.tasks.stages import policy_of


def can_interrupt(executor: ExecutorCapabilities, task: BoundTask) -> bool:
    """Return whether an executor can stop a running task."""
    return executor.can_interrupt(is_async=is_async_function(task.run))


class GreenPoolProxy:
    """A gevent or eventlet pool whose `terminate_job` does not wait for the task to end, as eventlet's would."""

    def __init__(self, pool: BasePool) -> None:
        self._pool = pool

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        """Raise `GreenletExit` in a task."""
        threading.Thread(target=self._pool.terminate_job, args=(pid, signal), daemon=True).start()


def find_limits_that_pools_can_exceed(plan: Plan, app: Celery) -> Iterator[PlanError]:
    """Yield a warning for each pool that cannot stop a task when its permit expires."""
    if plan.coordination.startswith("sqlite"):
        return  # No network lies between a worker and a file.
    for name, pool in plan.pools.items():
        executor = executor_named(pool_with_profile_defaults(pool).executor)
        if pool.app not in (None, plan.app):
            continue
        names = [
            task.name
            for _, task in sorted(app.tasks.items())
            if _must_stop_without_permit(plan, policy_of(task))
            and not can_interrupt(executor, task)
            and may_task_be_routed_to_queues(app, task, pool.queues)
        ]
        if names:
            kind = "synchronous" if executor.needs_coroutines else "running"
            yield PlanError(
                "PLAN-256",
                f'pool "{name}" can exceed the limits of {list_task_names(names)} while it is cut off from the '
                f"coordination store, because the {executor.name} executor cannot stop a {kind} task.",
                at=f"[pools.{name}]",
                fix='route these tasks to a pool with executor = "prefork", or accept the risk with '
                'on_lease_loss = "continue" in their policy',
                severity="warning",
            )


def _must_stop_without_permit(plan: Plan, policy: Policy) -> bool:
    return policy.on_lease_loss != "continue" and (
        policy.concurrency is not None
        or any(shared.concurrency for shared in plan.limits_of(policy).values())
        or (isinstance(policy.unique, Unique) and policy.unique.until != "start")
    )
