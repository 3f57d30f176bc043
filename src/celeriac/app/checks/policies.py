"""Examines the policies of an app's tasks, as a worker will apply them.

A policy in code passes through the plan's own validation. A mistake there has never kept a worker from starting, so
it is an error only if no call of the task can run, and a worker only logs it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from celery import Celery
from celery.exceptions import QueueNotFound
from msgspec.structs import replace

from celeriac.errors import CeleriacError, PlanError
from celeriac.events import emit
from celeriac.message.arguments import is_position_in_doubt, position_of
from celeriac.plan import Plan, Policy, policy_for
from celeriac.plan.check import check_policies
from celeriac.plan.report import LocatedProblem
from celeriac.protocols import BoundTask
from celeriac.runtime import find_runtime
from celeriac.tasks.policy import apply_policy
from celeriac.tasks.stages import policy_of

#: Every call uses these settings, and fails if one has the wrong type.
_USED_BY_EVERY_CALL = ("unique", "debounce", "batch")


def find_policy_problems(app: Celery) -> list[PlanError]:
    """Return the errors and warnings for the policies of an app whose task modules have been imported."""
    errors: dict[str, PlanError] = {}
    applied: dict[str, BoundTask] = {}
    for name, task in app.tasks.items():
        try:
            apply_policy(app, task)
        except CeleriacError as error:
            at = error.at or f"the policy of {name}"
            # An entry with a glob has the same problem for each of its tasks.
            errors[error.message] = PlanError(
                error.code, error.message, at=at, known=error.known, fix=error.fix
            )
        else:
            applied[name] = task
    tasks = {name: task for name, task in sorted(applied.items()) if not name.startswith("celery.")}
    return [*errors.values(), *_find_mistakes_in_code(app, tasks), *_find_unknown_key_positions(tasks)]


def warn_of_policy_problems(app: Celery) -> None:
    """Log the problems in a starting worker."""
    for problem in find_policy_problems(app):
        emit("app", "app.misconfigured", problem=problem)


def _find_mistakes_in_code(app: Celery, tasks: Mapping[str, BoundTask]) -> Iterator[PlanError]:
    runtime = find_runtime(app)
    if runtime is None:
        return
    plan = runtime.plan
    in_code = {
        name: _without_undeclared_limit(plan, policy_of(task))
        for name, task in tasks.items()
        if policy_of(task) != policy_for(plan, name)
    }
    if not in_code:
        return
    in_plan = {name: policy_for(plan, name) for name in in_code}
    reported = {(found.path, found.problem.message) for found in check_policies(plan, in_plan)}
    for found in check_policies(plan, in_code):
        if (found.path, found.problem.message) in reported:
            continue
        if not _prevents_every_run(app, tasks, found):
            found.problem.severity = "warning"
        yield found.problem


def _without_undeclared_limit(plan: Plan, policy: Policy) -> Policy:
    """Remove a limit that `ineffective_setups` warns about."""
    if isinstance(policy.limit, str) and policy.limit not in plan.limits:
        return replace(policy, limit=None)
    return policy


def _prevents_every_run(app: Celery, tasks: Mapping[str, BoundTask], found: LocatedProblem) -> bool:  # noqa: PLR0911
    match found.path:
        case ("tasks", str(name), "queue") if name in tasks:
            return not _can_be_routed(app, tasks[name])
        case ("tasks", str(name), "concurrency") if name in tasks:
            return not _allows_a_run(policy_of(tasks[name]).concurrency)
        case ("tasks", str(name), "expires") if name in tasks:
            return True
        case ("tasks", str(name), "time_limit" | "soft_time_limit") if name in tasks:
            return not _can_send_time_limits(tasks[name])
        case ("tasks", _, "unique", "until"):
            return True
        case ("tasks", str(name), "batch", "size") if name in tasks and not found.has_wrong_type:
            batch = policy_of(tasks[name]).batch
            return batch is not None and batch.size < 1
        case ("tasks", _, setting, *_):
            return found.has_wrong_type and setting in _USED_BY_EVERY_CALL
    return False


def _allows_a_run(concurrency: Any) -> bool:
    """Return whether a concurrency is at least 1. A numeric string counts, because the stores accept it."""
    try:
        return float(concurrency) >= 1
    except (TypeError, ValueError):
        return False


def _can_send_time_limits(task: BoundTask) -> bool:
    """Return False if a limit is negative, or the soft one exceeds the hard one. Zero means no limit."""
    soft_s = task.soft_time_limit or 0
    hard_s = task.time_limit or math.inf
    return bool(0 <= soft_s <= hard_s)


def _can_be_routed(app: Celery, task: BoundTask) -> bool:
    if app.amqp.queues.create_missing:
        return True  # Routing would add the queue to those that a worker consumes.
    try:
        route = app.amqp.router.route({}, task.name, (), {}, task)
    except QueueNotFound:
        return False
    except Exception:  # The application's router may need the call's arguments.
        return True
    # Celery looks up an empty name only when it publishes.
    has_empty_name = route.get("queue") == ""
    return not has_empty_name


def _find_unknown_key_positions(tasks: Mapping[str, BoundTask]) -> Iterator[PlanError]:
    for name, task in tasks.items():
        policy = policy_of(task)
        if policy.key is None or policy.key_position is not None:
            continue
        if not is_position_in_doubt(task, policy.key):
            continue
        argument = policy.key.partition(".")[0]
        guess = position_of(task, policy.key)
        if guess is not None:
            effect = f"may use another argument's limit, because position {guess} is only a guess"
        elif policy.ordered:
            effect = "share one line, which a single dead letter stops"
        else:
            effect = "share one limit"
        yield PlanError(
            "PLAN-394",
            f'the code of {name} does not show which positional argument is its key "{argument}". Calls that do not '
            f"pass it by name {effect}. They are merged only if their other arguments are equal too.",
            at=f"the policy of {name}",
            fix=f'if delay() takes "{argument}" as argument number {(guess or 0) + 1}, add this beside key, '
            f"or else correct the number: key_position = {guess or 0}",
            severity="warning",
        )
