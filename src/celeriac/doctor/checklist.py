"""The fifteen-item production checklist of `celeriac doctor --checklist`.

It evaluates only the plan and the app's settings. The doctor's rules examine the running system.
"""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any

import msgspec

from celeriac.plan import Plan, pool_with_profile_defaults
from celeriac.plan.stores import main_stores_of
from celeriac.plan.topology import flower_settings_by_process_name
from celeriac.units import format_duration

_WORKERS_MIN = 3
_GRACE_MIN = timedelta(seconds=60)


class ChecklistItem(msgspec.Struct, frozen=True, kw_only=True):
    """One checklist item.

    Attributes:
        item: The requirement.
        kept: Whether it is met.
        where: The settings that meet it, or those that fail it.
        fix: How to meet it, or "" if it is met.
    """

    item: str
    kept: bool
    where: str
    fix: str = ""


def evaluate_checklist(plan: Plan, settings: Mapping[str, object]) -> tuple[ChecklistItem, ...]:
    """Evaluate all items. `settings` are the Celery app's settings, with lowercase names."""
    return (
        _check_pools_set_concurrency(plan),
        _check_autoscaling(plan),
        _check_dedicated_pool_for_urgent_tasks(plan),
        _check_minimum_workers_per_queue(plan),
        _check_metrics_enabled(plan, "queue lengths and busy slots are measured"),
        _check_pickle_not_used(settings),
        _check_result_expiry(settings),
        _check_result_compression(plan, settings),
        _check_prefetch_is_one(plan, settings),
        _check_retry_backoff(plan),
        ChecklistItem(
            item="dead letters are kept and handled", kept=True, where=f"[letters].queue {plan.letters.queue}"
        ),
        _check_grace_periods(plan),
        _check_flower_requires_password(plan),
        _check_metrics_enabled(plan, "metrics are served to Prometheus"),
        _check_metrics_enabled(plan, "alerts for failing workers can be rendered"),
    )


def describe_local_stores(plan: Plan) -> str | None:
    """Return a warning if stores that all hosts must share are files."""
    keys = dict.fromkeys(store.key for store in main_stores_of(plan) if store.is_local)
    if not keys:
        return None
    return (
        f"These stores are local files, so they serve one host and are lost with its disk: {', '.join(keys)}."
    )


def _build_checklist_item(item: str, when_passing: str, lacking: Iterable[str], fix: str) -> ChecklistItem:
    """Return an item that passes if `lacking` is empty."""
    names = tuple(lacking)
    return ChecklistItem(
        item=item, kept=not names, where=", ".join(names) or when_passing, fix=fix if names else ""
    )


def _check_pools_set_concurrency(plan: Plan) -> ChecklistItem:
    unsized = [
        f"[pools.{name}]"
        for name, pool in plan.pools.items()
        if pool.profile == "custom" and pool.concurrency is None and pool.autoscale is None
    ]
    return _build_checklist_item(
        "concurrency fits the kind of work",
        "[pools]: profile, concurrency or autoscale",
        unsized if plan.pools else ["[pools]"],
        'write profile = "io", "cpu" or "ram", or a concurrency',
    )


def _check_autoscaling(plan: Plan) -> ChecklistItem:
    scaled = [
        f"[pools.{name}]"
        for name, pool in plan.pools.items()
        if pool.autoscale is not None or pool.replica_range.min < pool.replica_range.max
    ]
    return _build_checklist_item(
        "pools with varying load are scaled",
        ", ".join(scaled),
        () if scaled else ["[pools]"],
        "write replicas = { min = 1, max = 4 } or autoscale in a pool whose load varies",
    )


def _check_dedicated_pool_for_urgent_tasks(plan: Plan) -> ChecklistItem:
    waits = {name: queue.max_wait for name, queue in plan.queues.items() if queue.max_wait is not None}
    shortest = min(waits.values(), default=None)
    urgent = {name for name, wait in waits.items() if wait == shortest}
    dedicated_pools = [
        name for name, pool in plan.pools.items() if pool.queues and set(pool.queues) <= urgent
    ]
    return _build_checklist_item(
        "urgent tasks have a dedicated queue and pool",
        ", ".join(f"[pools.{name}]" for name in dedicated_pools),
        () if dedicated_pools and len(plan.queues) > len(urgent) else ["[queues]"],
        "set max_wait on each queue, and add a pool that consumes only the most urgent one",
    )


def _check_minimum_workers_per_queue(plan: Plan) -> ChecklistItem:
    consumed = (queue for pool in plan.pools.values() for queue in pool.queues)
    workers = {
        queue: sum(pool.replica_range.min for pool in plan.pools.values() if queue in pool.queues)
        for queue in (*plan.queues, *consumed)
        if queue != plan.letters.queue
    }
    too_few = [f"[queues.{queue}] has {count}" for queue, count in workers.items() if count < _WORKERS_MIN]
    return _build_checklist_item(
        f"at least {_WORKERS_MIN} workers consume each queue",
        ", ".join(f"[queues.{queue}] has {count}" for queue, count in workers.items()),
        too_few if workers else ["[pools]"],
        "increase replicas in the pools that consume these queues",
    )


def _check_metrics_enabled(plan: Plan, item: str) -> ChecklistItem:
    lacking = () if plan.metrics is not None else ("[metrics]",)
    return _build_checklist_item(
        item, "[metrics]", lacking, "add [metrics], then see: celeriac render prometheus"
    )


def _check_pickle_not_used(settings: Mapping[str, object]) -> ChecklistItem:
    names = ("task_serializer", "result_serializer", "accept_content", "result_accept_content")
    # Each may be a name or a list of names; "application/x-python-serialize" is pickle's content type.
    pickled = [
        name
        for name in names
        if any(word in str(settings.get(name)) for word in ("pickle", "python-serialize"))
    ]
    return _build_checklist_item(
        "messages are JSON, not pickle", "task_serializer", pickled, 'change these settings to "json"'
    )


def _check_result_expiry(settings: Mapping[str, Any]) -> ChecklistItem:
    expires = settings.get("result_expires")
    retention = expires if isinstance(expires, timedelta) else timedelta(seconds=float(expires or 0))
    return _build_checklist_item(
        "results expire",
        f"result_expires {format_duration(retention)}",
        () if retention else ["result_expires"],
        'write result_expires in [celery], or results = { expires = "7d" } in a policy',
    )


def _check_result_compression(plan: Plan, settings: Mapping[str, object]) -> ChecklistItem:
    globs = [glob for glob, policy in plan.tasks.items() if policy.results and policy.results.compression]
    compressed = [f'[tasks."{glob}"]' for glob in globs]
    fix = 'write result_compression = "gzip" in [celery], or results = { compression = "gzip" } in a policy'
    if settings.get("result_compression"):
        compressed = ["result_compression"]
    return _build_checklist_item(
        "large results are compressed",
        ", ".join(compressed),
        () if compressed else ["result_compression"],
        fix,
    )


def _check_prefetch_is_one(plan: Plan, settings: Mapping[str, object]) -> ChecklistItem:
    default_prefetch = settings.get("worker_prefetch_multiplier", 4)
    over_prefetching = [
        f"[pools.{name}] prefetches {prefetch} per slot"
        for name, pool in plan.pools.items()
        if (prefetch := pool_with_profile_defaults(pool).prefetch or default_prefetch) != 1
    ]
    return _build_checklist_item(
        "workers prefetch one message per slot",
        "prefetch 1",
        over_prefetching,
        "write prefetch = 1, unless all tasks of the pool are short",
    )


def _check_retry_backoff(plan: Plan) -> ChecklistItem:
    retried = {f'[tasks."{glob}"].retry': policy.retry for glob, policy in plan.tasks.items() if policy.retry}
    without_backoff = [name for name, retry in retried.items() if not retry.backoff]
    return _build_checklist_item(
        "retries back off exponentially",
        ", ".join(retried),
        without_backoff if retried else ["[tasks]"],
        'write retry = { backoff = "1s", cap = "10m" } in a policy',
    )


def _check_grace_periods(plan: Plan) -> ChecklistItem:
    too_short = [
        f"[pools.{name}].grace {format_duration(pool.grace)}"
        for name, pool in plan.pools.items()
        if pool.grace < _GRACE_MIN
    ]
    least = format_duration(_GRACE_MIN)
    return _build_checklist_item(
        f"workers have at least {least} to stop",
        "[pools]: grace",
        too_short,
        f'write grace = "{least}" or more',
    )


def _check_flower_requires_password(plan: Plan) -> ChecklistItem:
    flowers = flower_settings_by_process_name(plan)
    open_to_all = [f"{name}: no auth" for name, flower in flowers.items() if not flower.auth]
    if not flowers and plan.console is not None:
        has_sign_in = plan.console.auth or plan.console.oidc
        return _build_checklist_item(
            "the console is enabled and requires a sign-in",
            "[console]",
            () if has_sign_in else ["[console]: no auth"],
            "set auth or oidc in [console]",
        )
    return _build_checklist_item(
        "Flower is enabled and requires a password",
        ", ".join(flowers),
        open_to_all if flowers else ["[flower]"],
        'add [flower] with auth = "${FLOWER_BASIC_AUTH:-}", and set that variable',
    )
