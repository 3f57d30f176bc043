"""Finds a call's key in each shared limit that counts by one.

A limit that names the task's own `key` uses that. Any other *separate* key travels in a header, which only guides the
message to its permit queues: every run derives its keys from its arguments again.
"""

from celeriac.errors import AppError
from celeriac.flow.identity import canonical_limit_key
from celeriac.flow.key_names import SHARED_KINDS, StoreKeyNames
from celeriac.message import TaskMessage
from celeriac.message.arguments import OMITTED, accepts_argument, argument_at, parameter_names
from celeriac.plan import Plan, Policy
from celeriac.protocols import Args, BoundTask, Kwargs


def separate_keys(plan: Plan, policy: Policy) -> dict[str, str]:
    """Return the `key` of each of a task's shared limits that counts by another argument than the task does."""
    limits = plan.limits_of(policy).items()
    return {name: limit.key for name, limit in limits if limit.key and limit.key != policy.key}


def derive_limit_keys(
    plan: Plan, task: BoundTask, policy: Policy, args: Args, kwargs: Kwargs
) -> dict[str, str]:
    """Return the separate keys of a call, by limit. All calls that lack the argument have the key ""."""
    keys = {}
    for limit, path in separate_keys(plan, policy).items():
        value = argument_at(task, path, args, kwargs, _stated_position(policy, path))
        keys[limit] = "" if value is OMITTED else canonical_limit_key(task.app, value)
    return keys


def validate_limit_keys(plan: Plan, task: BoundTask, policy: Policy) -> None:
    """Raise `AppError` unless each run of a task has one key in each of its shared limits."""
    for limit, path in separate_keys(plan, policy).items():
        if policy.batch is not None:
            raise AppError(
                "APP-580",
                f'a batch of {task.name} could mix several keys of the limit "{limit}"',
                at=f"[limits.{limit}].key",
                fix=f'set key = "{path}" in the policy of the task too, so that each batch has one',
            )
        if _stated_position(policy, path) is None and not accepts_argument(task, path):
            raise AppError(
                "APP-581",
                f'{task.name} has no argument "{path.partition(".")[0]}", which its limit "{limit}" uses as the key',
                at=f"[limits.{limit}].key",
                known=parameter_names(task),
                fix="give every task of the limit a parameter with this name, or correct the key",
            )


def key_in_limit(message: TaskMessage, limit: str) -> str:
    """Return the key under which a shared limit counts or lists a call."""
    return message.limit_keys.get(limit, message.key or "")


def limit_of_queue(names: StoreKeyNames, policy: Policy, message: TaskMessage, queue: str) -> str:
    """Return the shared limit to which a call's permit queue belongs, even if that is named by a digest."""
    for limit in policy.limit_names:
        subjects = limit, f"{limit}={key_in_limit(message, limit)}"
        if queue in (names.permit_queue_name(kind, each) for kind in SHARED_KINDS for each in subjects):
            return limit
    return names.parse_permit_queue_name(queue).subject.partition("=")[0]


def _stated_position(policy: Policy, path: str) -> int | None:
    is_same_argument = path.partition(".")[0] == (policy.key or "").partition(".")[0]
    return policy.key_position if is_same_argument else None
