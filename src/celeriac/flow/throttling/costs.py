"""What a call costs under each of its named rates."""

import math
from collections.abc import Callable
from decimal import Decimal
from numbers import Real
from pkgutil import resolve_name

from celeriac.errors import AppError, WrongCall
from celeriac.message.arguments import accepts_argument, argument_at
from celeriac.plan import Plan, Policy
from celeriac.plan.rules.flow import find_cost_problems, named_rates_of
from celeriac.protocols import Args, BoundTask, Kwargs
from celeriac.units import HIGHEST_COST, parse_rate


def validate_costs(task: BoundTask, policy: Policy, plan: Plan) -> None:
    """Raise `AppError` if a task's `rates` or `cost` cannot work."""
    for _, problem, fix in find_cost_problems(plan, policy):
        raise AppError("APP-150", f"the policy of {task.name} is invalid: {problem}", fix=fix)
    for source in (policy.cost or {}).values():
        _cost_function(task, source)


def costs_of_call(
    task: BoundTask,
    policy: Policy,
    plan: Plan,
    args: Args | None,
    kwargs: Kwargs | None,
    sent: tuple[Args, Kwargs] | None = None,
) -> dict[str, int]:
    """Return a call's costs by the name of their rate.

    Args:
        sent: The arguments of its message, if a base class may have changed them since.

    Raises:
        WrongCall: If a cost is not a number, or exceeds a whole rate.
    """
    costs = {}
    for name, source in (policy.cost or {}).items():
        function = _cost_function(task, source)
        if function:
            value = function(*args or (), **kwargs or {})
        else:
            value = argument_at(task, source, *(sent or (args, kwargs)))
        costs[name] = whole_cost(value, name, task.name)
    for name, rate in named_rates_of(plan, policy):
        require_within_rate(costs.get(name, 1), name, rate, task.name)
    return costs


def require_within_rate(cost: int, name: str, rate: str, at: str) -> None:
    """Raise `WrongCall` if a cost exceeds a whole rate, so that there would never be room for it."""
    if cost > parse_rate(rate, HIGHEST_COST).limit:
        raise WrongCall(
            "APP-152",
            f"this call costs {cost} {name}, which is more than the whole rate of {rate}",
            at=at,
            fix="split the work into smaller calls, or raise the rate",
        )


def whole_cost(value: object, name: str, at: str) -> int:
    """Round a cost up, or raise `WrongCall` if it is not one."""
    if isinstance(value, Real | Decimal) and not isinstance(value, bool):
        number = value if isinstance(value, int) else float(value)
        if 0 <= number <= HIGHEST_COST:
            return math.ceil(number)
    raise WrongCall(
        "APP-153",
        f'the cost for the rate "{name}" is missing, or is not a number from 0 to {HIGHEST_COST}',
        at=at,
        fix='pass a number, or compute it with a function: cost = { tokens = "module:function" }',
    )


def _cost_function(task: BoundTask, source: str | Callable[..., object]) -> Callable[..., object] | None:
    if callable(source):
        return source
    if ":" not in source:
        if not accepts_argument(task, source):
            raise AppError(
                "APP-151",
                f'{task.name} has no argument "{source}", which its policy uses as a cost',
                fix='name one of its arguments, or a function as "module:function"',
            )
        return None
    try:
        function: Callable[..., object] = resolve_name(source).__call__
    except (ImportError, AttributeError, ValueError) as error:
        raise AppError(
            "APP-154",
            f'the cost function "{source}" of {task.name} cannot be loaded: {error}',
            fix='write it like "shop.models:count_tokens"',
        ) from error
    return function
