"""Detection of time limits that are set in application code and that a pool cannot enforce or wait for."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from celery import Celery

from celeriac.errors import PlanError
from celeriac.plan import Plan, pool_with_profile_defaults
from celeriac.plan.time_limits import stop_timeout, time_limit_from_setting
from celeriac.tasks.coroutines import is_async_function
from celeriac.units import format_duration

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


def find_time_limits_above_stop_timeouts(plan: Plan, app: Celery) -> Iterator[PlanError]:
    """Yield a warning for each pool whose tasks may run for longer than a deployment waits for a stopping worker.

    `celeriac render` does not import the app, so it cannot know about the limits that are set in code.
    """
    limits = [
        (limit, name, task)
        for name, task in app.tasks.items()
        if not name.startswith("celery.")
        for key in ENFORCED_BY
        if (limit := time_limit_from_setting(getattr(task, key) or app.conf[f"task_{key}"]))
    ]
    for name, pool in plan.pools.items():
        timeout = stop_timeout(plan, name)
        longer = [
            (limit, task_name)
            for limit, task_name, task in limits
            if limit > timeout and _may_task_be_routed_to_queues(app, task, pool.queues)
        ]
        if longer and pool.app in (None, plan.app):
            limit, task_name = max(longer)
            yield PlanError(
                "PLAN-255",
                f"the code lets {task_name} run for {format_duration(limit)}, but deployments wait only "
                f'{format_duration(timeout)} for a stopping worker of pool "{name}". '
                "A task that is still running then is killed and redelivered.",
                at=f"[pools.{name}].grace",
                fix=f'write grace = "{format_duration(limit)}" for the pool, or move the time limit into the plan',
                severity="warning",
            )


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
