"""Detection of time limits that are set in application code but that a pool's executor cannot enforce."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from celery import Celery

from celeriac.errors import PlanError
from celeriac.plan import Plan, pool_with_profile_defaults
from celeriac.tasks.coroutines import is_async_function

#: The executors that enforce each limit. Celery's eventlet pool accepts a limit but ignores it.
ENFORCED_BY = {
    "time_limit": ("prefork", "processes", "asyncio", "gevent"),
    "soft_time_limit": ("prefork", "processes", "asyncio"),
}
_MAX_NAMES = 5


def find_time_limits_ignored_by_pools(plan: Plan, app: Celery) -> list[PlanError]:
    """Return a warning for each time limit that one of the plan's pools would ignore.

    Pools with their own `app` are skipped. Their workers log the warning when they start.
    """
    return [
        warning
        for name, pool in plan.pools.items()
        if pool.app in (None, plan.app)
        for warning in unenforced_time_limit_warnings(
            app, pool_with_profile_defaults(pool).executor or "prefork", pool.queues, f'pool "{name}"'
        )
    ]


def unenforced_time_limit_warnings(
    app: Celery, executor: str, queues: Collection[str], worker: str
) -> Iterator[PlanError]:
    """Yield a warning for each kind of limit that `executor` ignores on the tasks routed to `queues`.

    Args:
        app: The app, with its tasks imported.
        executor: The executor's name, as in the plan.
        queues: The queues that the worker consumes.
        worker: Names the pool or the worker in the message.
    """
    tasks = [task for name, task in sorted(app.tasks.items()) if not name.startswith("celery.")]
    for limit, executors in ENFORCED_BY.items():
        names = [
            task.name
            for task in tasks
            if (getattr(task, limit) or app.conf[f"task_{limit}"])
            and (executor not in executors or (executor == "asyncio" and not is_async_function(task.run)))
            and _may_task_be_routed_to_queues(app, task, queues)
        ]
        if not names:
            continue
        listed = ", ".join(names[:_MAX_NAMES])
        if len(names) > _MAX_NAMES:
            listed += f" and {len(names) - _MAX_NAMES} more tasks"
        reason = "enforces it only for `async def` tasks" if executor == "asyncio" else "cannot enforce it"
        yield PlanError(
            "PLAN-244",
            f"{worker} ignores the {limit} of {listed}, because the {executor} executor {reason}.",
            at=f"the task decorator, the task's base class or the task_{limit} setting",
            fix=f'route these tasks to a pool with executor = "prefork", or remove the {limit}',
            severity="warning",
        )


def _may_task_be_routed_to_queues(app: Any, task: Any, queues: Collection[str]) -> bool:
    options = {"queue": task.queue} if getattr(task, "queue", None) else {}
    try:
        return app.amqp.router.route(options, task.name, (), {}, task)["queue"].name in queues
    except Exception:  # The application's router may need the call's arguments.
        return True
