"""Keeps a task's arguments as they were delivered, because the task may change them in place before its first step."""

from __future__ import annotations

import inspect
import pickle
from copy import deepcopy
from math import inf

from celeriac.protocols import Args, BoundTask, Kwargs, TaskRequest

#: Copying stops after this many runs, unless the task has used a step or its code names a step function.
_TRIAL_RUNS = 100
_STEP_FUNCTIONS = frozenset({"step", "step_key", "each", "sleep", "astep", "aeach", "asleep"})
_runs_left: dict[str, float] = {}


def save_arguments(task: BoundTask, request: TaskRequest) -> bytes | None:
    """Return a copy of the arguments before the task starts, or None if it does not appear to use steps."""
    left = _runs_left.get(task.name)
    if left is None:
        left = inf if _names_step_function(task) else _TRIAL_RUNS
    if left <= 0:
        return None
    _runs_left[task.name] = left - 1
    try:
        # This is many times faster than `deepcopy`.
        return pickle.dumps((request.args, request.kwargs), pickle.HIGHEST_PROTOCOL)
    except Exception:  # A custom serializer can produce anything.
        return None


def _names_step_function(task: BoundTask) -> bool:
    code = getattr(inspect.unwrap(task.run), "__code__", None)
    return code is not None and not _STEP_FUNCTIONS.isdisjoint(code.co_names)


def delivered_arguments(task_name: str, request: TaskRequest, saved: bytes | None) -> tuple[Args, Kwargs]:
    """Return a copy of the arguments of a task that has begun to use steps, and save those of its later runs."""
    _runs_left[task_name] = inf
    if saved is None:
        return deepcopy((request.args, request.kwargs))
    return pickle.loads(saved)  # type: ignore[no-any-return]  # noqa: S301 - this process has just written it
