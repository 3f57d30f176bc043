"""Examines the policies of an app's tasks, as a worker will apply them.

A task's complete policy passes through the plan's own validation, so the same mistake is an error in the code, in the
plan, and in their combination.
"""

from collections.abc import Iterator, Mapping

from celery import Celery
from celery.app.backends import by_url
from celery.backends.base import DisabledBackend
from celery.exceptions import QueueNotFound

from celeriac.backends.base import ResultBackend
from celeriac.errors import CeleriacError, PlanError
from celeriac.events import emit
from celeriac.flow.merging.equality import UnclearEquality
from celeriac.internals.celery import own_backend_of
from celeriac.message.arguments import is_position_in_doubt, position_of
from celeriac.plan import Plan, Policy, matching_task_pattern
from celeriac.plan.check import (
    check_code_with_entries,
    check_inheritance,
    check_missing_keys,
    check_policies,
    check_unused_limits,
)
from celeriac.plan.inheritance import MERGING_SETTINGS
from celeriac.plan.report import raise_errors
from celeriac.protocols import BoundTask
from celeriac.runtime import find_runtime, runtime_of
from celeriac.security import message_guard_of
from celeriac.tasks.declarations import statements_in_code
from celeriac.tasks.policy import apply_policy
from celeriac.tasks.stages import policy_of

#: How `result_backend` starts if results are messages to the thread that sent the task.
RPC_BACKENDS = ("rpc", "celery.backends.rpc")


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
            # Only then can the policy's other problems be reported too.
            if not isinstance(error, UnclearEquality):
                continue
        applied[name] = task
    tasks = {name: task for name, task in sorted(applied.items()) if not name.startswith("celery.")}
    problems = [*errors.values(), *_find_unknown_key_positions(tasks), *_find_merging_on_rpc(app, tasks)]
    problems += _find_unencrypted_results(app, tasks)
    if (runtime := find_runtime(app)) is not None:
        problems += check_inheritance(runtime.plan, tasks)
        code = {name: statements_in_code(task) for name, task in tasks.items()}
        problems += check_code_with_entries(runtime.plan, code)
        problems += _find_mistakes_beyond_entries(app, runtime.plan, tasks)
        if not any(problem.severity == "error" for problem in problems):
            problems += check_missing_keys(
                runtime.plan, {name: policy_of(task) for name, task in tasks.items()}
            )
    return problems


def find_unused_limits(plan: Plan, app: Celery) -> list[PlanError]:
    """Return a warning for each limit that no task uses, unless a pool has another app, whose code may use it."""
    if any(pool.app for pool in plan.pools.values()):
        return []
    policies = [policy_of(task) for task in app.tasks.values()]
    return check_unused_limits(plan, [policy for policy in policies if isinstance(policy, Policy)])


def require_valid_policies(app: Celery) -> None:
    """Raise `PlanError` with all errors in the policies of a starting worker, or else log their warnings."""
    problems = find_policy_problems(app)
    raise_errors(problems)
    for problem in problems:
        emit("app", "app.misconfigured", problem=problem)


def _find_mistakes_beyond_entries(
    app: Celery, plan: Plan, tasks: Mapping[str, BoundTask]
) -> Iterator[PlanError]:
    """Yield the problems that the plan alone does not have. They come from the code, or from globs that overlap."""
    of_entries = {
        name: plan.policies.get(matching_task_pattern(plan, name) or "", Policy()) for name in tasks
    }
    complete = {name: policy_of(task) for name, task in tasks.items() if policy_of(task) != of_entries[name]}
    if not complete:
        return
    in_plan = check_policies(plan, {name: of_entries[name] for name in complete})
    reported = {(found.path, found.problem.message) for found in in_plan}
    for found in check_policies(plan, complete):
        if (found.path, found.problem.message) in reported:
            continue
        match found.path:
            case ("tasks", str(name), "queue") if name in tasks and _can_be_routed(app, tasks[name]):
                found.problem.severity = "warning"  # The app itself declares the queue.
        yield found.problem


def _find_merging_on_rpc(app: Celery, tasks: Mapping[str, BoundTask]) -> Iterator[PlanError]:
    if not str(app.conf.result_backend).startswith(RPC_BACKENDS):
        return
    for name, task in tasks.items():
        settings = [setting for setting in MERGING_SETTINGS if getattr(policy_of(task), setting) is not None]
        if settings and not task.ignore_result:
            yield PlanError(
                "PLAN-730",
                f"{name} has {settings[0]}, but rpc:// delivers a result to only one caller. "
                "The others would wait for it forever.",
                at=f"the policy of {name}",
                fix="keep results in Redis or PostgreSQL, or add results = { ignore = true } to the task's entry if "
                "nothing reads its result",
            )


def _find_unencrypted_results(app: Celery, tasks: Mapping[str, BoundTask]) -> Iterator[PlanError]:
    """Refuse a backend that cannot encrypt. A task inherits encryption in the workflow of an encrypted one."""
    guard = message_guard_of(app)
    encrypted = [name for name in tasks if guard is not None and guard.requires_encryption(name)]
    if not encrypted:
        return
    inheriting = [name for name in tasks if name not in encrypted and policy_of(tasks[name]).encrypt is None]
    exposed = [name for name in (*encrypted, *inheriting) if _stores_plain_text(app, tasks[name])]
    if not exposed:
        return
    environment = runtime_of(app).plan.environment
    table = f"environments.{environment}.tasks" if environment else "tasks"
    entries = [f'[{table}."{name}"]' for name in exposed if name in encrypted]
    lines = [f"results = {{ ignore = true }} to {', '.join(entries)}"] if entries else []
    if exposed[-1] in inheriting:
        lines.append(f'encrypt = false to [{table}."*"] if no other task gets the data of an encrypted one')
    first = exposed[0]
    condition = "" if first in encrypted else f" whenever it follows {encrypted[0]}"
    backend = _backend_class_of(app, tasks[first])
    yield PlanError(
        "PLAN-981",
        f"{first} is encrypted{condition}, but {backend.__module__}.{backend.__qualname__} would store its results "
        "and errors in plain text.",
        at=f"the policy of {first}",
        fix=f"keep results in Celeriac's backend for Redis, PostgreSQL or SQLite, or add {', and '.join(lines)}",
    )


def _stores_plain_text(app: Celery, task: BoundTask) -> bool:
    if task.ignore_result and not task.store_errors_even_if_ignored:
        return False
    return not issubclass(_backend_class_of(app, task), ResultBackend | DisabledBackend)


def _backend_class_of(app: Celery, task: BoundTask) -> type:
    if (own := own_backend_of(task)) is not None:
        return type(own)
    # Creating a backend can connect to its server.
    backend, _ = by_url(app.backend_cls or app.conf.result_backend, app.loader)
    return backend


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
        yield PlanError(
            "PLAN-394",
            f'the code of {name} does not show which positional argument is its key "{argument}", so calls '
            "could get another argument's limits and order.",
            at=f"the policy of {name}",
            fix=f'if delay() takes "{argument}" as argument number {(guess or 0) + 1}, add this beside key, '
            f"or else correct the number: key_position = {guess or 0}",
        )
