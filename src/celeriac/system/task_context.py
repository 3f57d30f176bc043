"""Ends the context variables that describe a request together with its task, including the task's handlers."""

import dataclasses
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from datetime import date, tzinfo
from enum import Enum
from numbers import Number
from types import NoneType
from uuid import UUID

_SCALARS = (str, bytes, NoneType, Number, UUID, Enum, date, tzinfo)
#: A value with more parts is a cache, or contains itself.
_MAX_PARTS = 200
_UNSET = object()


def run_in_own_context[T](trace: Callable[..., T], /, *args: object, **kwargs: object) -> T:
    """Call a task's tracer in a copy of the context, and keep only the variables that belong to the process."""
    before = copy_context()
    context = before.copy()
    modules = len(sys.modules)
    try:
        return context.run(trace, *args, **kwargs)
    finally:
        _keep_process_variables(before, context, modules)


def _keep_process_variables(before: Context, after: Context, earlier_modules: int) -> None:
    for variable, value in after.items():
        if value is before.get(variable, _UNSET):
            continue
        # Any other object may be a client, which must not connect again for each task.
        if not _is_plain_data(value) or _may_be_set_at_import(variable, earlier_modules):
            variable.set(value)


def _is_plain_data(value: object) -> bool:
    parts = [value]
    for part in parts:
        kind = type(part)
        if kind is dict:
            parts += dict.values(part)  # type: ignore[arg-type]
        elif kind in (list, tuple, set, frozenset):
            parts += part  # type: ignore[arg-type]
        elif dataclasses.is_dataclass(kind):
            parts += (getattr(part, field.name, None) for field in dataclasses.fields(kind))
        elif not issubclass(kind, _SCALARS):
            return False
        if len(parts) > _MAX_PARTS:
            return False
    return True


def _may_be_set_at_import(variable: ContextVar[object], earlier_modules: int) -> bool:
    """Return whether a module that the run has imported has the variable, and calls `set` outside its functions."""
    if len(sys.modules) <= earlier_modules:
        return False
    for name, module in list(sys.modules.items())[earlier_modules:]:
        with suppress(Exception):  # A module can have any loader, or none.
            has_variable = any(value is variable for value in vars(module).values())
            if has_variable and "set" in module.__spec__.loader.get_code(name).co_names:  # type: ignore[union-attr]
                return True
    return False
