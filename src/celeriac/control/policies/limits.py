"""Reporting on the usage of limits, and overriding them at runtime."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from itertools import islice
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from celeriac.app.pending import PendingTasks
from celeriac.app.pending.siblings import create_app_without_tasks
from celeriac.control.acting import audited_action
from celeriac.coordination import Coordination, open_coordination
from celeriac.coordination.permits import LimitUsage
from celeriac.errors import BrokerError, FlowError
from celeriac.flow import FlowControl, get_flow_control
from celeriac.flow.context import FlowContext
from celeriac.flow.interventions.overrides import (
    READ_EVERY_S,
    LimitOverride,
    PauseAndOverrideStore,
    apply_limit_override,
)
from celeriac.flow.key_names import Kind, StoreKeyNames
from celeriac.flow.throttling.charges import LimitPauses
from celeriac.flow.throttling.ledger import describe_rates
from celeriac.message.user_data import Public
from celeriac.pending import PendingTask, TaskFilter
from celeriac.plan import Plan, Policy, SharedLimit, matching_task_pattern, policy_for

if TYPE_CHECKING:
    from celery import Celery

#: The maximum number of active limits of each kind that are read.
_MAX_LIMITS_READ = 1000
#: The maximum number of messages that are read to count the tasks that are waiting for a rate.
_MAX_DEFERRED_READ = 20_000


class LimitReport(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of one limit.

    Attributes:
        name: The name of a table under [limits], or of an entry or a task under [tasks].
        key: The key value that this report counts. None if it counts the whole task, or all tasks that share the
            limit.
        concurrency: The concurrency limit, or None if there is none.
        rate: The rate limit, or None if there is none.
        is_changed: An override makes the limit differ from the plan.
        running: The number of running tasks.
        waiting: The number of tasks that are waiting for a permit or for the rate.
        is_partial: Not every task that is waiting for the rate could be counted, so `waiting` is a lower bound.
        rates: The named rates.
        paused_s: How much longer a task has paused the limit.
        is_estimated: `waiting` comes from a sample, because many tasks are blocked.
        may_omit_keys: So many keys are in use that others may have no report.
    """

    name: Public[str]
    key: str | None = None
    concurrency: int | None = None
    rate: Public[str | None] = None
    is_changed: bool = False
    running: int = 0
    waiting: int = 0
    is_partial: bool = False
    rates: Public[dict[str, str]] = {}
    paused_s: int = 0
    is_estimated: bool = False
    may_omit_keys: bool = False

    @property
    def rate_text(self) -> str | None:
        """All rates, and any pause."""
        parts = self.rate, describe_rates(self.rates), f"paused for {self.paused_s}s" if self.paused_s else ""
        return ", ".join(filter(None, parts)) or None


def read_limit_usage_reports(plan: Plan) -> list[LimitReport]:
    """Return the plan's limits with their usage, starting with those that have the most waiting tasks.

    Raises:
        CoordinationError: If the coordination store is unavailable.
    """
    declared = _declared_limits(plan)
    with closing(open_coordination(plan.coordination, plan.folder)) as store:
        changes = PauseAndOverrideStore(plan.name, store).limit_overrides() if declared else {}
        used = (
            _read_usage_of_active_limits(plan, store)
            if any(policy.concurrency for policy in declared.values())
            else {}
        )
        has_lines = any(policy.rates for policy in declared.values())
        lines = _read_usage_of_active_limits(plan, store, ("task_rate", "limit_rate")) if has_lines else {}
        pauses = LimitPauses(FlowContext(plan, store))
        paused_s = {name: math.ceil(pauses.remaining(name).total_seconds()) for name in plan.limits}

    def build_limit_report(entry: str | None, usage: LimitUsage | None) -> LimitReport:
        policy = declared.get(entry or "") or Policy()
        declared_values = policy.concurrency, policy.rate
        concurrency, rate = apply_limit_override(declared_values, changes.get(entry or ""))
        name, key = _parse_limit_name_and_key(plan, usage.limit) if usage else (entry or "", None)
        return LimitReport(
            name=name,
            key=key,
            concurrency=usage.capacity if usage else concurrency,
            rate=rate,
            rates=policy.rates or {},
            paused_s=paused_s.get(entry or "", 0),
            is_changed=(concurrency, rate) != declared_values,
            running=usage.running if usage else 0,
            waiting=usage.parked if usage else 0,
        )

    entries = {usage.limit: _plan_table_declaring_limit(plan, usage.limit) for usage in used}
    reports = [build_limit_report(entries[usage.limit], usage) for usage in used]
    deferred, is_partial = (
        _count_tasks_waiting_for_rates(plan)
        if has_lines or any(paused_s.values()) or any(policy.rate for policy in declared.values())
        else (Counter(), False)
    )
    for line in lines:
        name, key = _parse_limit_name_and_key(plan, line.limit)
        deferred[_plan_table_declaring_limit(plan, line.limit) or name, name, key] += line.parked
    listed = {*entries.values(), *(entry for entry, _, _ in deferred)}
    rows = {(report.name, report.key): report for report in reports}
    for (entry, name, key), count in deferred.items():
        row = rows.get((name, key)) or replace(build_limit_report(entry, None), name=name, key=key)
        rows[name, key] = replace(row, waiting=row.waiting + count)
    reports = [*rows.values(), *(build_limit_report(name, None) for name in declared if name not in listed)]
    estimated = {
        _parse_limit_name_and_key(plan, usage.limit)
        for usage, is_estimated in (used | lines).items()
        if is_estimated
    }
    reports = [
        replace(
            report,
            is_partial=is_partial and report.rate_text is not None,
            is_estimated=(report.name, report.key) in estimated,
            may_omit_keys=max(len(used), len(lines)) >= _MAX_LIMITS_READ,
        )
        for report in reports
    ]
    return sorted(reports, key=lambda usage: (-usage.waiting, -usage.running, usage.name, usage.key or ""))


def get_declared_limit(plan: Plan, name: str) -> Policy | SharedLimit:
    """Return the plan's settings for a limit, or raise `FlowError` if the plan has no such limit."""
    declared = _declared_limits(plan)
    if name not in declared:
        raise FlowError(
            "FLOW-014",
            f'the plan has no limit "{name}".',
            known=list(declared),
            fix="name a table under [limits], or an entry under [tasks] that has a concurrency or a rate",
        )
    return declared[name]


def override_limit(
    plan: Plan, load: Callable[[], Celery], name: str, concurrency: int | None, rate: str | None
) -> None:
    """Override a limit on all workers within two seconds. The override lasts until the plan changes that limit.

    If `concurrency` or `rate` is None, the plan's value applies to it. If both are None, the override is removed.

    Raises:
        FlowError: If the plan has no such limit, or if the rate is invalid.
        CoordinationError: If the coordination store is unavailable.
    """
    settings = get_declared_limit(plan, name)
    if (concurrency is not None and settings.concurrency is None) or (
        rate is not None and settings.rate is None
    ):
        raise FlowError(
            "FLOW-015",
            f'the plan does not limit the {"rate" if rate else "concurrency"} of "{name}".',
            at=name,
            fix="add it to the plan first, because workers check only the limits that the plan declares",
        )
    is_reset = concurrency is None and rate is None
    override = (
        None
        if is_reset
        else LimitOverride(
            concurrency=concurrency, rate=rate, instead_of=(settings.concurrency, settings.rate)
        )
    )
    with (
        audited_action(plan, "limit", name) as entry,
        closing(open_coordination(plan.coordination, plan.folder)) as store,
    ):
        if rate is not None:
            FlowControl(plan, store).rules.build_rate_limiter(name, rate)  # validates the rate
        PauseAndOverrideStore(plan.name, store).override_limit(name, override)
        effective_values = apply_limit_override((settings.concurrency, settings.rate), override)
        entry.outcome = ", ".join(
            f"{what} {value}"
            for what, value in zip(("concurrency", "rate"), effective_values, strict=True)
            if value
        )
        if effective_values[0] is not None:
            dispatcher = get_flow_control(load()).dispatcher
            active = [
                usage
                for usage in _read_usage_of_active_limits(plan, store)
                if _plan_table_declaring_limit(plan, usage.limit) == name
            ]
            if any(usage.parked for usage in active):
                # A worker that still has the old value would block the released tasks again.
                time.sleep(READ_EVERY_S)
            for usage in active:
                dispatcher.publish_released_tasks(
                    store.permits.release_next_parked_tasks(usage.limit, effective_values[0])
                )


def _declared_limits(plan: Plan) -> dict[str, Policy | SharedLimit]:
    tasks = {
        glob: policy
        for glob, policy in plan.tasks.items()
        if policy.concurrency is not None or policy.rate is not None or policy.rates
    }
    return {**plan.limits, **tasks}


def _count_tasks_waiting_for_rates(plan: Plan) -> tuple[Counter[tuple[str, str, str | None]], bool]:
    """Count the tasks that a rate has deferred by plan table, limit name and key. Also return whether some are missing.

    They wait at the broker, which knows neither their limit nor their key.
    """
    with PendingTasks(plan, lambda: create_app_without_tasks(plan)) as pending:
        if not pending.broker.can_identify_deferred_tasks:
            return Counter(), True
        try:
            scanned = list(islice(pending.broker.scan(TaskFilter(), None, ["blocked"]), _MAX_DEFERRED_READ))
        except BrokerError:
            return Counter(), True
    limits = (_rate_limit_of_task(plan, task) for task in scanned if task.reason == "rate")
    return Counter(filter(None, limits)), len(scanned) == _MAX_DEFERRED_READ


def _rate_limit_of_task(plan: Plan, task: PendingTask) -> tuple[str, str, str | None] | None:
    """Return the table, name and key of a task's own rate limit, or else of its shared one."""
    name = task.task or ""
    policy, entry = policy_for(plan, name), matching_task_pattern(plan, name)
    if entry is not None and (policy.rate or policy.rates):
        return (entry, name, None) if policy.key is None else (entry, entry, task.key)
    return None if policy.limit is None else (policy.limit, policy.limit, None)


def _read_usage_of_active_limits(
    plan: Plan, store: Coordination, kinds: tuple[Kind, ...] = ("task", "limit")
) -> dict[LimitUsage, bool]:
    names, permits = StoreKeyNames(plan.name), store.permits
    found = [
        name
        for kind in kinds
        for name in permits.active_limit_names(names.permit_queue_name(kind, ""), _MAX_LIMITS_READ)
    ]
    # Among more keys than that, those with the longest waits matter most.
    for label in permits.groups_with_parked_tasks() if len(found) >= _MAX_LIMITS_READ else ():
        if label.startswith(names.prefix) and names.parse_group_label(label).kind in kinds:
            found += permits.limits_of_parked_group(label, _MAX_LIMITS_READ)
    return permits.estimate_limit_usage(list(dict.fromkeys(found)))


def _parse_limit_name_and_key(plan: Plan, permit_queue: str) -> tuple[str, str | None]:
    """Return the name of an active limit and its key value, which is None if it has no key."""
    kind, qualified_name = StoreKeyNames(plan.name).parse_permit_queue_name(permit_queue)
    name, is_by_key, key = qualified_name.partition("=")
    return (name, key) if is_by_key and kind in ("task", "task_rate") else (qualified_name, None)


def _plan_table_declaring_limit(plan: Plan, permit_queue: str) -> str | None:
    """Return the [limits] or [tasks] table that declares an active limit, or None if it is declared only in code."""
    name = _parse_limit_name_and_key(plan, permit_queue)[0]
    return (
        name
        if StoreKeyNames(plan.name).parse_permit_queue_name(permit_queue)[0] in ("limit", "limit_rate")
        or name in plan.tasks
        else matching_task_pattern(plan, name)
    )
