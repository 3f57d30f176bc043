"""The time limits that are set in application code: the longest ones, and those that a pool cannot enforce."""

import math
from collections.abc import Collection, Iterator, Mapping
from datetime import timedelta
from typing import Any

from celery import Celery

from celeriac.errors import PlanError
from celeriac.plan import Plan, pool_with_profile_defaults
from celeriac.plan.executors import TIME_LIMITS, ExecutorCapabilities, executor_named, executor_of_pool_class
from celeriac.plan.time_limits import time_limit_from_setting
from celeriac.protocols import BoundTask, WorkerConsumer
from celeriac.tasks.coroutines import is_async_function
from celeriac.units import format_names

_MAX_NAMES = 5


def enforces(executor: ExecutorCapabilities, limit: str, task: BoundTask) -> bool:
    """Return whether an executor enforces one of `TIME_LIMITS` on a task."""
    return executor.enforces(limit, is_async=is_async_function(task.run))


def find_time_limits_ignored_by_pools(plan: Plan, app: Celery) -> list[PlanError]:
    """Return a warning for each time limit that one of the plan's pools would ignore.

    Pools with their own `app` are skipped. Their workers log the warning when they start.
    """
    return [
        warning
        for name, pool in plan.pools.items()
        if pool.app in (None, plan.app)
        for warning in unenforced_time_limit_warnings(
            app, executor_named(pool_with_profile_defaults(pool).executor), pool.queues, f'pool "{name}"'
        )
    ]


def longest_time_limit_in_app(plan: Plan, app: Celery, pool: str) -> timedelta | None:
    """Return the longest hard or soft time limit of the app's settings, and of the tasks that may reach a pool."""
    tasks, limits = _tasks_and_scheduled_limits(plan, app, plan.pools[pool].queues)
    limits += [app.conf[f"task_{key}"] for key in TIME_LIMITS]
    limits += [getattr(task, key) for task in tasks for key in TIME_LIMITS]
    return max(filter(None, map(time_limit_from_setting, limits)), default=None)


def longest_hold_s(plan: Plan, consumer: WorkerConsumer, queues: Collection[str]) -> float:
    """Return how long a worker may leave a message unacknowledged, which is infinite if a task has no time limit.

    Args:
        plan: The app's plan.
        consumer: Celery's consumer.
        queues: The queues that it consumes, each with its own prefetch limit.
    """
    executor, options = executor_of_pool_class(type(consumer.pool)), consumer.pool.options

    def longest_run_s(task: BoundTask) -> float:
        for key, option in (("time_limit", "timeout"), ("soft_time_limit", "soft_timeout")):
            limit = time_limit_from_setting(getattr(task, key) or options.get(option))
            if limit and enforces(executor, key, task):
                return limit.total_seconds()
        return math.inf

    tasks, scheduled = _tasks_and_scheduled_limits(plan, consumer.app, queues)
    runs_s = [longest_run_s(task) for task in tasks if not task.name.startswith("celery.")]
    runs_s += [limit.total_seconds() for limit in map(time_limit_from_setting, scheduled) if limit]
    # A prefetched message waits for the others that its slot has reserved. A multiplier of 0 means any number.
    reserved_per_slot = consumer.prefetch_multiplier * len(queues) or math.inf
    return max(runs_s) * reserved_per_slot if runs_s else 0.0


def _tasks_and_scheduled_limits(
    plan: Plan, app: Celery, queues: Collection[str]
) -> tuple[list[BoundTask], list[object]]:
    """Return the tasks that may reach some queues, and the time limits that schedules give to their calls."""
    scheduled = {item.task for item in plan.schedules.values() if item.queue in queues}
    limits: list[object] = []
    for entry in app.conf.beat_schedule.values():
        options, task = entry.get("options") or {}, app.tasks.get(entry.get("task"))
        if (queue := options.get("queue")) is None:
            reaches_pool = task is None or may_task_be_routed_to_queues(app, task, queues)
        else:
            reaches_pool = getattr(queue, "name", queue) in queues
        if reaches_pool:
            scheduled.add(entry.get("task"))
            limits += [options.get(key) for key in TIME_LIMITS]
    # A router function can choose the queue by a call's arguments.
    routes = app.conf.task_routes
    if not isinstance(routes, list | tuple):
        routes = [routes]
    has_router_function = any(
        not (route is None or isinstance(route, Mapping | list | tuple)) for route in routes
    )
    tasks = [
        task
        for name, task in app.tasks.items()
        if has_router_function or name in scheduled or may_task_be_routed_to_queues(app, task, queues)
    ]
    return tasks, limits


def unenforced_time_limit_warnings(
    app: Celery, executor: ExecutorCapabilities, queues: Collection[str], worker: str
) -> Iterator[PlanError]:
    """Yield a warning for each kind of limit that `executor` ignores on the tasks routed to `queues`.

    Args:
        app: The app, with its tasks imported.
        executor: The executor of the pool or the worker.
        queues: The queues that the worker consumes.
        worker: Names the pool or the worker in the message.
    """
    tasks = [task for name, task in sorted(app.tasks.items()) if not name.startswith("celery.")]
    for limit in TIME_LIMITS:
        names = [
            task.name
            for task in tasks
            if (getattr(task, limit) or app.conf[f"task_{limit}"])
            and not enforces(executor, limit, task)
            and may_task_be_routed_to_queues(app, task, queues)
        ]
        if not names:
            continue
        listed = list_task_names(names)
        reason = (
            "enforces it only for `async def` tasks" if executor.needs_coroutines else "cannot enforce it"
        )
        yield PlanError(
            "PLAN-244",
            f"{worker} ignores the {limit} of {listed}, because the {executor.name} executor {reason}.",
            at=f"the plan's [tasks], the task decorator, the task's base class or the task_{limit} setting",
            fix='route these tasks to a pool with executor = "prefork", or call celeriac.raise_if_cancelled() in them',
            severity="warning",
        )


def list_task_names(names: list[str]) -> str:
    """Return the first few names, and the number of the others."""
    listed = format_names(names, _MAX_NAMES)
    if len(names) > _MAX_NAMES:
        return f"{listed} tasks"
    return listed


def may_task_be_routed_to_queues(app: Celery, task: Any, queues: Collection[str]) -> bool:
    """Return whether the app's routes may send a task to one of the queues."""
    options = {"queue": task.queue} if getattr(task, "queue", None) else {}
    try:
        return app.amqp.router.route(options, task.name, (), {}, task)["queue"].name in queues
    except Exception:  # The application's router may need the call's arguments.
        return True
