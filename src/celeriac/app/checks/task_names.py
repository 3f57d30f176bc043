"""Finds two different functions with one task name. The calls of both would run the first."""

import re
from contextlib import suppress
from types import FunctionType

from celery import Celery

from celeriac.errors import PlanError
from celeriac.internals.task_names import namesakes_of

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def find_duplicate_task_names(app: Celery) -> list[PlanError]:
    """Return an error for each name that two functions have. The task modules must already be imported."""
    errors = {}
    for name, registered, dropped in namesakes_of(app):
        # An application may replace one of Celery's own tasks.
        if not name.startswith("celery.") and _describe(registered) != _describe(dropped):
            errors[name] = PlanError(
                "PLAN-945",
                f"two different functions have the task name {name}, so the calls of one would run the other.",
                at=", ".join(dict.fromkeys(map(_locate, (registered, dropped)))),
                fix="give each task its own name=, or add @functools.wraps to the decorator that hides their names",
            )
    return list(errors.values())


def _describe(value: object, enclosing: tuple[int, ...] = ()) -> object:
    """Return what stays equal if a module is imported twice, or an app factory is called twice."""
    if not isinstance(value, FunctionType):
        if isinstance(wrapped := getattr(value, "__wrapped__", None), FunctionType):
            return _describe(wrapped, enclosing)
        attributes = getattr(value, "__dict__", {}) if type(value).__repr__ is object.__repr__ else {}
        texts = {name: each for name, each in attributes.items() if isinstance(each, str | int)}
        return _ADDRESS.sub("", repr(value)), texts
    if id(value) in enclosing:
        return value.__code__
    captured = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    for cell in value.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            captured.append(cell.cell_contents)
    return value.__code__, [_describe(each, (*enclosing, id(value))) for each in captured]


def _locate(function: object) -> str:
    code = getattr(function, "__code__", None)
    return type(function).__name__ if code is None else f"{code.co_filename}:{code.co_firstlineno}"
