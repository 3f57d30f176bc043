"""Pool profiles, and the `celery worker` command line for a pool.

A profile is a set of defaults for one kind of task. Settings in the plan override them.
- io: 20 threads and a prefetch of 4, for short tasks that wait for the network.
- cpu: prefork with one slot per CPU, and a prefetch of 1 so that no task waits behind a long one. The CPU count comes
  from the pool's `resources`, or else from the container's limit or the host.
- ram: prefork with one slot and a prefetch of 1. The process is replaced after 100 tasks or above 1 GiB, to free leaked
  and fragmented memory.
- custom: all settings are taken from the Celery app. The worker starts as prefork, and switches to processes unless
  the app names an executor or requires prefork (see `celeriac.executors.executor_choice`).

With the asyncio executor, the defaults are 100 slots and a prefetch of 1, regardless of the profile.
"""

import math
import os
from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import Any

import msgspec

from celeriac.errors import PlanError
from celeriac.plan.cpus import cgroup_cpu_limit, cpu_count
from celeriac.plan.executors import EXECUTORS, executor_named, executor_names
from celeriac.plan.model import Plan
from celeriac.plan.report import spelling_suggestion_or_fix, truncate_known_values, truncate_text
from celeriac.plan.tables.queues import Autoscale, Pool, ProfileName
from celeriac.units import parse_cpus

#: The executors whose slots are processes, which can be recycled and autoscaled.
PROCESS_BASED_EXECUTORS = executor_names(lambda executor: executor.has_processes)
_GIB = 2**30
_ASYNCIO_DEFAULTS = {"concurrency": 100, "prefetch": 1}


LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "FATAL")
#: The pool class of each of Celeriac's own executors. Celery loads it with `-P custom`.
POOLS: dict[str | None, str] = {name: each.pool_class for name, each in EXECUTORS.items() if each.pool_class}
_MAX_INTEGER = 1_000_000_000


def profile_pool_defaults(profile: ProfileName) -> dict[str, Any]:
    """Return the pool fields a profile sets, by name."""
    values: dict[ProfileName, dict[str, Any]] = {
        "io": {"executor": "threads", "concurrency": 20, "prefetch": 4},
        "cpu": {"executor": "prefork", "concurrency": cpu_count(), "prefetch": 1},
        "ram": {
            "executor": "prefork",
            "concurrency": 1,
            "prefetch": 1,
            "max_tasks_per_child": 100,
            "max_memory_per_child": _GIB,
        },
        "custom": {"executor": "prefork"},
    }
    return values[profile]


def pool_with_profile_defaults(pool: Pool) -> Pool:
    """Return the pool with its profile's defaults applied.

    A field that neither the plan nor the profile sets stays None, and the Celery app's setting applies. Recycling
    defaults are omitted for executors without child processes, and `concurrency` is omitted if `autoscale` is set.
    """
    values = {
        name: value
        for name, value in profile_pool_defaults(pool.profile).items()
        if getattr(pool, name) is None
    }
    executor = values.get("executor", pool.executor)
    if executor not in PROCESS_BASED_EXECUTORS:
        values.pop("max_tasks_per_child", None)
        values.pop("max_memory_per_child", None)
    if pool.autoscale is not None:
        values.pop("concurrency", None)
    if executor_named(executor).needs_coroutines:
        # Slots are cheap here, and prefetching more would only keep tasks from other workers.
        values.update(
            {name: value for name, value in _ASYNCIO_DEFAULTS.items() if getattr(pool, name) is None}
        )
    if executor_named(executor).has_one_slot:
        values["concurrency"] = 1
    elif pool.profile == "cpu" and "concurrency" in values:
        # A container sees all of the host's CPUs, regardless of its CPU limit.
        values["concurrency"] = _cpu_count_from_resource_limit(pool) or values["concurrency"]
    return msgspec.structs.replace(pool, **values)


def explicitly_configured_executor(pool: Pool) -> str | None:
    """Return the executor that a pool or its profile specifies, or None if the worker chooses one at startup."""
    return pool.executor if pool.profile == "custom" else pool_with_profile_defaults(pool).executor


def pool_with_defaults_and_env_overrides(pool: Pool, environ: Mapping[str, str] | None = None) -> Pool:
    """Return the pool with its profile's defaults and the overrides from the environment applied.

    Raises:
        PlanError: If a variable is invalid for the pool.
    """
    return _apply_env_variable_overrides(
        pool_with_profile_defaults(pool), os.environ if environ is None else environ
    )


def max_worker_concurrency(pool: Pool) -> int | None:
    """Return the maximum concurrency of one of a pool's workers, or None if it depends on the host."""
    if pool.autoscale is not None:
        return pool.autoscale.max
    if (
        pool.profile == "cpu"
        and pool.concurrency is None
        and pool.executor in (None, *PROCESS_BASED_EXECUTORS)
    ):
        return _cpu_count_from_resource_limit(pool)
    return pool_with_profile_defaults(pool).concurrency


def expected_concurrency(plan: Plan, pool: str) -> int:
    """Estimate the concurrency of one of a pool's workers, without importing the app or asking a worker."""
    declared = plan.pools[pool]
    if concurrency := max_worker_concurrency(declared):
        return concurrency
    setting = str(plan.celery.get("worker_concurrency", ""))
    if declared.profile == "custom" and setting.isdecimal() and int(setting):
        return int(setting)
    return concurrency_for_cpu_limit(declared) or cpu_count()


def concurrency_for_cpu_limit(pool: Pool) -> int | None:
    """Return the default number of processes under the CPU limit of a pool or of this container, if there is one.

    Celery's default is the number of the host's CPUs, all of which a container sees. Threads and greenlets mostly
    wait, so the limit does not apply to them.
    """
    if pool_with_profile_defaults(pool).executor not in PROCESS_BASED_EXECUTORS:
        return None
    return _cpu_count_from_resource_limit(pool) or (cpu_count() if cgroup_cpu_limit() else None)


def _cpu_count_from_resource_limit(pool: Pool) -> int | None:
    maximum = parse_cpus(pool.resources.cpu or "") if pool.resources else None
    return math.ceil(maximum) if maximum else None


def celery_environ(plan: Plan, pool: str) -> dict[str, str]:
    """Return the environment variables that a pool's worker must set before it imports Celery.

    Raises:
        KeyError: If the plan has no such pool.
    """
    executor = pool_with_profile_defaults(plan.pools[pool]).executor
    return {"CELERY_CUSTOM_WORKER_POOL": POOLS[executor]} if executor in POOLS else {}


def celery_arguments(
    plan: Plan, pool: str, replica: int = 1, environ: Mapping[str, str] | None = None
) -> tuple[str, ...]:
    """Return the `celery` arguments for one worker, such as ("worker", "-Q", "default", "-P", "threads", …).

    Args:
        plan: The plan.
        pool: The pool's name.
        replica: The worker's number, starting at 1. It becomes part of the node name, as in "web-1@host".
        environ: The environment, by default `os.environ`. CELERY_CONCURRENCY, CELERY_AUTOSCALE_MIN,
            CELERY_AUTOSCALE_MAX, MAX_TASKS_PER_CHILD and CELERY_LOGLEVEL override the plan.

    Raises:
        PlanError: If the plan has no such pool, or if a variable is invalid for the pool.
    """
    declared = plan.pools.get(pool)
    if declared is None:
        raise PlanError(
            "PLAN-060",
            f'the plan has no pool "{truncate_text(pool)}".',
            known=truncate_known_values(plan.pools),
            fix=spelling_suggestion_or_fix(pool, plan.pools, f"add [pools.{truncate_text(pool)}]"),
        )
    variables = os.environ if environ is None else environ
    settings = pool_with_defaults_and_env_overrides(declared, variables)
    level = variables.get("CELERY_LOGLEVEL") or (plan.logs.level if plan.logs else "INFO")
    if level.upper() not in LOG_LEVELS:
        raise PlanError(
            "PLAN-061",
            f'CELERY_LOGLEVEL is "{truncate_text(level)}", which is not a log level.',
            at="the environment",
            known=LOG_LEVELS,
            fix=spelling_suggestion_or_fix(level.upper(), LOG_LEVELS, "set a known level"),
        )
    return (
        "worker",
        *_worker_cli_options_for_pool(settings),
        "-n",
        f"{pool}-{replica}@%h",
        "--loglevel",
        level.upper(),
    )


def _worker_cli_options_for_pool(pool: Pool) -> Iterator[str]:
    yield from ("-Q", ",".join(pool.queues))
    if pool.executor:
        yield from ("-P", "custom" if pool.executor in POOLS else pool.executor)
    if pool.autoscale:
        yield from ("--autoscale", f"{pool.autoscale.max},{pool.autoscale.min}")
    elif pool.concurrency:
        yield from ("-c", str(pool.concurrency))
    if pool.prefetch:
        yield from ("--prefetch-multiplier", str(pool.prefetch))
    if pool.time_limit:
        yield from ("--time-limit", _format_seconds(pool.time_limit))
    if pool.soft_time_limit:
        yield from ("--soft-time-limit", _format_seconds(pool.soft_time_limit))
    if pool.max_tasks_per_child:
        yield from ("--max-tasks-per-child", str(pool.max_tasks_per_child))
    if pool.max_memory_per_child:
        # Celery counts in KiB.
        yield from ("--max-memory-per-child", str(-(-pool.max_memory_per_child // 1024)))
    if not pool.gossip:
        yield "--without-gossip"
    if not pool.mingle:
        yield "--without-mingle"


def _format_seconds(span: timedelta) -> str:
    return f"{span.total_seconds():.3f}".rstrip("0").rstrip(".")


#: The variables that override a pool's settings.
WORKER_VARIABLES = (
    "CELERY_CONCURRENCY",
    "CELERY_AUTOSCALE_MIN",
    "CELERY_AUTOSCALE_MAX",
    "MAX_TASKS_PER_CHILD",
    "CELERY_LOGLEVEL",
)


def _apply_env_variable_overrides(pool: Pool, environ: Mapping[str, str]) -> Pool:
    """Apply the worker's environment variables to its pool's settings."""
    concurrency = _read_positive_integer_variable(environ, "CELERY_CONCURRENCY")
    minimum = _read_positive_integer_variable(environ, "CELERY_AUTOSCALE_MIN")
    maximum = _read_positive_integer_variable(environ, "CELERY_AUTOSCALE_MAX")
    per_child = _read_positive_integer_variable(environ, "MAX_TASKS_PER_CHILD")
    if minimum or maximum:
        pool = _override_autoscale_range(pool, minimum, maximum)
    elif concurrency and pool.concurrency is None:
        # The plan gives this pool no starting size, so the variable asks for a fixed one.
        pool = msgspec.structs.replace(pool, autoscale=None)
    if concurrency:
        pool = _override_concurrency(pool, concurrency)
    if per_child:
        if pool.executor not in PROCESS_BASED_EXECUTORS:
            raise _conflicting_env_variables_error(
                f"MAX_TASKS_PER_CHILD needs prefork or processes, not {pool.executor}",
                "unset it for this pool",
            )
        pool = msgspec.structs.replace(pool, max_tasks_per_child=per_child)
    return pool


def _override_autoscale_range(pool: Pool, minimum: int | None, maximum: int | None) -> Pool:
    if pool.executor not in PROCESS_BASED_EXECUTORS:
        raise _conflicting_env_variables_error(
            f"CELERY_AUTOSCALE_MIN and _MAX need prefork or processes, not {pool.executor}", "unset them"
        )
    low = minimum or (pool.autoscale.min if pool.autoscale else 1)
    high = maximum or (pool.autoscale.max if pool.autoscale else pool.concurrency)
    if high is None:
        raise _conflicting_env_variables_error(
            "CELERY_AUTOSCALE_MIN is set without CELERY_AUTOSCALE_MAX", "set both"
        )
    if low > high:
        raise _conflicting_env_variables_error(
            f"the autoscale minimum ({low}) is greater than the maximum ({high})",
            "correct CELERY_AUTOSCALE_MIN or _MAX",
        )
    start = None
    if pool.autoscale and pool.concurrency:
        start = min(max(pool.concurrency, low), high)
    return msgspec.structs.replace(pool, autoscale=Autoscale(min=low, max=high), concurrency=start)


def _override_concurrency(pool: Pool, concurrency: int) -> Pool:
    scale = pool.autoscale
    if scale and not scale.min <= concurrency <= scale.max:
        raise _conflicting_env_variables_error(
            f"CELERY_CONCURRENCY ({concurrency}) is outside the autoscale range ({scale.min} to {scale.max})",
            "correct it, or widen the range with CELERY_AUTOSCALE_MIN or _MAX",
        )
    return msgspec.structs.replace(pool, concurrency=concurrency)


def _read_positive_integer_variable(environ: Mapping[str, str], name: str) -> int | None:
    text = environ.get(name, "").strip()
    if not text:
        return None
    number = int(text) if text.isascii() and text.isdigit() and len(text) <= len(str(_MAX_INTEGER)) else 0
    if not 1 <= number <= _MAX_INTEGER:
        raise PlanError(
            "PLAN-062",
            f'{name} is "{truncate_text(text)}", which is not a positive integer.',
            at="the environment",
            fix="set it to a positive integer, or unset it",
        )
    return number


def _conflicting_env_variables_error(message: str, fix: str) -> PlanError:
    return PlanError("PLAN-063", f"{message}.", at="the environment", fix=fix)
