"""The plan rule for tasks of different priorities that share a rate. A priority does not make room under a rate."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from celeriac.plan.model import Plan
from celeriac.plan.report import ProblemReport, truncate_text
from celeriac.plan.tables.tasks import Policy, SharedLimit
from celeriac.units import HIGHEST_COST, Rate, parse_rate

#: The part of a shared rate that the suggested settings give to the less urgent tasks.
_SUGGESTED_SHARE = 0.75
_UNITS = {"s": timedelta(seconds=1), "m": timedelta(minutes=1), "h": timedelta(hours=1)}
#: Stands for the plain `rate` among the named ones.
_PLAIN = ""


class _Allowance(NamedTuple):
    """How much of a shared rate some tasks can use. It is unknown if their own rates count something else."""

    amount: float
    is_known: bool = True


def warn_of_priorities_under_rates(plan: Plan, report: ProblemReport) -> None:
    """Report the tasks that can use up a shared rate, while more urgent tasks are waiting for it."""
    for name, limit in plan.limits.items():
        # Only the holders of permits book starts under a plain rate, and permits are granted by priority.
        if not limit.rates and (limit.concurrency or 0) > 1:
            continue
        users = {glob: policy for glob, policy in plan.tasks.items() if name in policy.limit_names}
        urgency = {glob: _urgency(plan, policy) for glob, policy in users.items()}
        if len(set(urgency.values())) < 2:
            continue
        urgent = max(urgency, key=urgency.__getitem__)
        others = {glob: policy for glob, policy in users.items() if urgency[glob] < urgency[urgent]}
        try:
            culprits = _find_tasks_without_room(limit, others)
        except ValueError:  # Another rule reports an invalid rate.
            continue
        for glob in culprits:
            report.add(
                ("tasks", glob, "limit"),
                "PLAN-168",
                f'these tasks can use up the rate of the limit "{truncate_text(name)}". '
                f'"{truncate_text(urgent)}" then waits behind them, in spite of its priority.',
                fix=_suggest_room(limit, others[glob], len(others)),
                severity="warning",
            )


def _urgency(plan: Plan, policy: Policy) -> int:
    options: Any = plan.celery.get("broker_transport_options")
    is_lowest_first = isinstance(options, Mapping) and options.get("priority_order") == "lowest_first"
    priority = policy.priority
    if priority is None:
        default = plan.celery.get("task_default_priority")
        priority = default if isinstance(default, int) else 0
    return -priority if is_lowest_first else priority


def _rates_of(settings: Policy | SharedLimit) -> dict[str, Rate]:
    texts = dict(settings.rates or {})
    if settings.rate is not None:
        texts[_PLAIN] = settings.rate
    return {name: parse_rate(str(text), HIGHEST_COST) for name, text in texts.items()}


def _find_tasks_without_room(limit: SharedLimit, policies: Mapping[str, Policy]) -> list[str]:
    """Return the entries that can use up one of a limit's rates: each by itself, or else all together."""
    alone: list[str] = []
    is_used_up_together = False
    for name, shared in _rates_of(limit).items():
        allowances = {glob: _allowance(limit, policy, name, shared) for glob, policy in policies.items()}
        known = {glob: allowance.amount for glob, allowance in allowances.items() if allowance.is_known}
        alone += [glob for glob, amount in known.items() if amount >= shared.limit]
        is_used_up_together |= sum(known.values()) >= shared.limit
    if alone:
        return list(dict.fromkeys(alone))
    return list(policies) if is_used_up_together else []


def _allowance(limit: SharedLimit, policy: Policy, name: str, shared: Rate) -> _Allowance:
    """Return how much a task's own rates let it use of a shared rate, within one window of that."""
    own_rates = _rates_of(policy)
    if not own_rates or policy.key is not None:  # Each key has rates of its own.
        return _Allowance(shared.limit)
    costs = policy.cost or {}
    amounts = []
    for own_name, own in own_rates.items():
        if costs.get(own_name) != costs.get(name):
            continue
        windows = shared.unit / own.unit
        if (
            policy.rates or limit.rates
        ):  # Starts are not evenly spaced, so a whole window can be spent at once.
            windows = max(windows, 1)
        amounts.append(own.limit * windows)
    return _Allowance(min(amounts)) if amounts else _Allowance(0, is_known=False)


def _suggest_room(limit: SharedLimit, policy: Policy, entries: int) -> str:
    is_spaced = not (limit.rates or policy.rates)
    shares = {name: _share_of(rate, entries, is_spaced=is_spaced) for name, rate in _rates_of(limit).items()}
    if policy.key is not None or None in shares.values():
        return "give these tasks a limit of their own, and divide the rate between the two limits"
    lines = []
    if plain := shares.pop(_PLAIN, None):
        lines.append(f'rate = "{plain}"')
    if shares:
        named = ", ".join(f'{name} = "{text}"' for name, text in ((policy.rates or {}) | shares).items())
        lines.append(f"rates = {{ {named} }}")
    return f"leave room by setting {' and '.join(lines)} in this entry"


def _share_of(rate: Rate, entries: int, *, is_spaced: bool) -> str | None:
    """Return one entry's part of a rate, or None if it is too low to be divided."""
    for symbol, unit in _UNITS.items():
        count = int(rate.limit * (unit / rate.unit) * _SUGGESTED_SHARE / entries)
        is_usable = unit == rate.unit or (is_spaced and unit > rate.unit)
        if count and is_usable:
            return f"{count}/{symbol}"
    return None
