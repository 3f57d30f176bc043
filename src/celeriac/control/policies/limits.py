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
from celeriac.flow.identity import canonical_limit_key, key_text
from celeriac.flow.interventions.overrides import (
    READ_EVERY_S,
    LimitOverride,
    PauseAndOverrideStore,
    apply_limit_overrides,
    key_override_name,
    overrides_of_keys,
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
_MAX_CONCURRENCY = 1_000_000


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
        has_own_limit: The key has an override of its own.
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
    has_own_limit: bool = False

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

    own_limits = {name: overrides_of_keys(settings, changes, name) for name, settings in declared.items()}

    def build_limit_report(
        entry: str | None, name: str, key: str | None = None, usage: LimitUsage | None = None
    ) -> LimitReport:
        policy = declared.get(entry or "") or Policy()
        declared_values = policy.concurrency, policy.rate
        concurrency, rate = apply_limit_overrides(policy, changes, entry or "", key or "")
        return LimitReport(
            name=name,
            key=key,
            concurrency=usage.capacity if usage else concurrency,
            rate=rate,
            rates=policy.rates or {},
            paused_s=paused_s.get(entry or "", 0),
            is_changed=(concurrency, rate) != declared_values,
            has_own_limit=key in own_limits.get(entry or "", ()),
            running=usage.running if usage else 0,
            waiting=usage.parked if usage else 0,
        )

    entries = {usage.limit: _plan_table_declaring_limit(plan, usage.limit) for usage in used}
    reports = [
        build_limit_report(entries[usage.limit], *_parse_limit_name_and_key(plan, usage.limit), usage)
        for usage in used
    ]
    deferred, is_partial = (
        _count_tasks_waiting_for_rates(plan)
        if has_lines or any(paused_s.values()) or any(policy.rate for policy in declared.values())
        else (Counter(), False)
    )
    for line in lines:
        name, key = _parse_limit_name_and_key(plan, line.limit)
        deferred[_plan_table_declaring_limit(plan, line.limit) or name, name, key] += line.parked
    listed = {entries[usage.limit] for usage, row in zip(used, reports, strict=True) if not row.has_own_limit}
    listed.update(entry for entry, _, _ in deferred)
    rows: dict[tuple[str, str | None], LimitReport] = {
        (name, key): build_limit_report(name, name, key) for name in own_limits for key in own_limits[name]
    }
    rows.update(((report.name, report.key), report) for report in reports)
    for (entry, name, key), count in deferred.items():
        row = rows.get((name, key)) or build_limit_report(entry, name, key)
        rows[name, key] = replace(row, waiting=row.waiting + count)
    reports = [*rows.values(), *(build_limit_report(name, name) for name in declared if name not in listed)]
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
    plan: Plan,
    load: Callable[[], Celery],
    name: str,
    concurrency: int | None,
    rate: str | None,
    key: object = None,
) -> None:
    """Override a limit on all workers within two seconds. The override lasts until the plan changes that limit.

    If `concurrency` or `rate` is None, it is not overridden. If both are None, the override is removed. With `key`,
    only that key's limit changes. Under a shared limit, that is how many of its permits the key may use.

    Raises:
        FlowError: If the plan has no such limit, or if it cannot be changed in this way.
        CoordinationError: If the coordination store is unavailable.
    """
    settings, text = get_declared_limit(plan, name), None if key is None else key_text(key)
    _require_overridable(name, settings, concurrency, rate, text)
    override = None
    if concurrency is not None or rate is not None:
        override = LimitOverride(
            concurrency=concurrency, rate=rate, instead_of=(settings.concurrency, settings.rate)
        )
    with (
        audited_action(plan, "limit", name if text is None else f"{name} key {text}") as entry,
        closing(open_coordination(plan.coordination, plan.folder)) as store,
    ):
        rules, overrides = FlowControl(plan, store).rules, PauseAndOverrideStore(plan.name, store)
        if rate is not None:
            rules.build_rate_limiter(name, rate)  # validates the rate
        active = {
            usage: _parse_limit_name_and_key(plan, usage.limit)[1] or ""
            for usage in (_read_usage_of_active_limits(plan, store) if settings.concurrency else ())
            if _plan_table_declaring_limit(plan, usage.limit) == name
        }
        # Reports show the digest of a long or encrypted key, which an operator may pass back.
        shown = {*active.values(), *overrides_of_keys(settings, overrides.limit_overrides(), name)}
        own_key = "" if text is None else text if text in shown else canonical_limit_key(load(), text)
        overrides.override_limit(key_override_name(name, own_key) if own_key else name, override)
        changes = overrides.limit_overrides()
        values = zip(
            ("concurrency", "rate"), apply_limit_overrides(settings, changes, name, own_key), strict=True
        )
        entry.outcome = ", ".join(f"{what} {value}" for what, value in values if value)
        if any(usage.parked for usage in active):
            # A worker that still has the old value would block the released tasks again.
            time.sleep(READ_EVERY_S)
        for usage, its_key in active.items():
            if own_key in ("", its_key):
                capacity = apply_limit_overrides(settings, changes, name, its_key)[0]
                get_flow_control(load()).dispatcher.publish_released_tasks(
                    store.permits.release_next_parked_tasks(usage.limit, capacity)
                )


def _require_overridable(
    name: str, settings: Policy | SharedLimit, concurrency: int | None, rate: str | None, key: str | None
) -> None:
    if (concurrency is not None and settings.concurrency is None) or (
        rate is not None and settings.rate is None
    ):
        raise FlowError(
            "FLOW-015",
            f'the plan does not limit the {"rate" if rate else "concurrency"} of "{name}".',
            at=name,
            fix="add it to the plan first, because workers check only the limits that the plan declares",
        )
    if concurrency is not None and (type(concurrency) is not int or not 1 <= concurrency <= _MAX_CONCURRENCY):
        problem, fix = (
            f"{concurrency!r} is not a concurrency",
            f"use a whole number from 1 to {_MAX_CONCURRENCY}",
        )
    elif concurrency is not None and isinstance(settings, Policy) and settings.ordered:
        problem, fix = "ordered calls run one at a time", "remove ordered from the plan first"
    elif key == "":
        problem, fix = "the key is empty", "give the exact value of a task's key"
    elif key is not None and isinstance(settings, Policy) and settings.key is None:
        problem, fix = "it does not count by key", "leave out the key, or set key in the plan"
    elif key is not None and isinstance(settings, SharedLimit) and rate is not None:
        problem, fix = (
            "a shared limit has one rate for all keys",
            "set key and rate under [tasks], and change that",
        )
    else:
        return
    raise FlowError("FLOW-060", f'the limit "{name}" was not changed: {problem}.', at=name, fix=fix)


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
    is_whole_limit = kind in ("limit", "limit_rate") and qualified_name in plan.limits
    return (name, key) if is_by_key and not is_whole_limit else (qualified_name, None)


def _plan_table_declaring_limit(plan: Plan, permit_queue: str) -> str | None:
    """Return the [limits] or [tasks] table that declares an active limit, or None if it is declared only in code."""
    name = _parse_limit_name_and_key(plan, permit_queue)[0]
    return (
        name
        if StoreKeyNames(plan.name).parse_permit_queue_name(permit_queue)[0] in ("limit", "limit_rate")
        or name in plan.tasks
        else matching_task_pattern(plan, name)
    )
