"""Reports the parts of a policy that cannot apply to one way of calling a task."""

from collections.abc import Iterable
from functools import cache

from celeriac.events import emit
from celeriac.protocols import BoundTask
from celeriac.tasks.stages import policy_of


def warn_of_unapplied_policy(task: BoundTask, keys: Iterable[str], *, called_as: str, fix: str) -> None:
    """Log those of `keys` that the task's policy sets, once for each task and way of calling it."""
    policy = policy_of(task)
    unapplied = [key for key in keys if getattr(policy, key) not in (None, False)]
    if unapplied:
        _warn_once(task.name, ", ".join(unapplied), called_as, fix)


@cache
def _warn_once(task: str, keys: str, called_as: str, fix: str) -> None:
    emit("tasks", "task.policy_unapplied", task=task, keys=keys, called_as=called_as, fix=fix)
