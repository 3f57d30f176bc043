"""Finds two different functions with one task name. The calls of both would run one of them."""

import inspect
import re
from contextlib import suppress
from types import FunctionType

from celery import Celery, Task

from celeriac.errors import PlanError
from celeriac.internals.task_names import namesakes_of

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def find_duplicate_task_names(app: Celery) -> list[PlanError]:
    """Return an error for each name that two functions have. The task modules must already be imported."""
    errors = {}
    for name, earlier, later in namesakes_of(app):
        # An application may replace one of Celery's own tasks.
        if not name.startswith("celery.") and _are_different(earlier, later):
            errors[name] = PlanError(
                "PLAN-945",
                f"two different functions have the task name {name}, so the calls of one would run the other.",
                at=", ".join(dict.fromkeys(map(_locate, (earlier, later)))),
                fix="give each task its own name=, or add @functools.wraps to the decorator that hides their names. "
                "To replace a task, first call app.tasks.unregister(name)",
            )
    return list(errors.values())


def _are_different(earlier: object, later: object) -> bool:
    if not (isinstance(earlier, Task) and isinstance(later, Task)):
        return _describe(earlier) != _describe(later)
    if type(earlier) in type(later).__mro__[1:]:
        return False  # A subclass replaces its base.
    if _have_different_attributes(earlier, later) or _have_different_attributes(type(earlier), type(later)):
        return True
    return _describe_class(type(earlier)) != _describe_class(type(later))


def _have_different_attributes(earlier: object, later: object) -> bool:
    first = _plain_attributes(earlier)
    second = _plain_attributes(later)
    # Only the registered instance has been given its policy's attributes, and a module can have two names.
    shared = (first.keys() & second.keys()) - {"__module__"}
    return any(first[name] != second[name] for name in shared)


def _describe_class(kind: type[Task]) -> object:
    return kind.__qualname__, _describe(inspect.unwrap(kind.run))


def _plain_attributes(value: object) -> dict[str, object]:
    return {
        name: each for name, each in getattr(value, "__dict__", {}).items() if isinstance(each, str | int)
    }


def _describe(value: object, enclosing: tuple[int, ...] = ()) -> object:
    """Return what stays equal if a module is imported twice, or an app factory is called twice."""
    if not isinstance(value, FunctionType):
        if isinstance(wrapped := getattr(value, "__wrapped__", None), FunctionType):
            return _describe(wrapped, enclosing)
        attributes = _plain_attributes(value) if type(value).__repr__ is object.__repr__ else {}
        return _ADDRESS.sub("", repr(value)), attributes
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
