"""Access to the wrapper that Celery puts around the function of a task with `pydantic=True`."""

import inspect
from collections.abc import Callable
from functools import lru_cache, partial
from types import CellType, FunctionType
from typing import Any

from celery.app import base


def find_pydantic_wrapper(function: Callable[..., object]) -> Any:
    """Return the wrapper beneath the other decorators of a task's function, or None if there is none."""

    def is_wrapper(candidate: Callable[..., object]) -> bool:
        code = getattr(candidate, "__code__", None)
        constants = inspect.unwrap(base.pydantic_wrapper).__code__.co_consts
        return any(code is item for item in constants if item is not None)

    wrapper = inspect.unwrap(function, stop=is_wrapper)
    return wrapper if is_wrapper(wrapper) else None


@lru_cache(maxsize=4096)
def find_pydantic_validator(task_class: Any) -> Callable[..., object] | None:
    """Return a function that validates a call as the task would without running it, or None if the task does not.

    Celery keeps the settings only in the wrapper's closure, so this is a copy of the wrapper around an empty function.
    """
    wrapper = find_pydantic_wrapper(task_class.run)
    if wrapper is None or "task_fun" not in wrapper.__code__.co_freevars:
        return None
    cells = dict(zip(wrapper.__code__.co_freevars, wrapper.__closure__, strict=True))
    cells["task_fun"] = CellType(lambda *_args, **_kwargs: None)
    validate = FunctionType(wrapper.__code__, wrapper.__globals__, closure=tuple(cells.values()))
    is_bound = inspect.isfunction(inspect.getattr_static(task_class, "run"))
    return partial(validate, None) if is_bound else validate
