"""Ends the context variables that a task's function has set to data, once the task's handlers have run."""

import dataclasses
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from datetime import date, tzinfo
from enum import Enum
from numbers import Number
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from uuid import UUID

_SCALARS = (str, bytes, NoneType, Number, UUID, Enum, date, tzinfo, PurePath)
#: A value with more parts is a cache, or contains itself.
_MAX_PARTS = 200
_UNSET = object()
#: The attributes by which the models of Django and SQLAlchemy are known, without importing either.
_MODEL_ATTRIBUTES = ("DoesNotExist", "__mapper__")

#: For each variable that a task's function has set to data: its earlier value, and that data.
type _Replaced = dict[ContextVar[object], tuple[object, object]]
_REPLACED: ContextVar[_Replaced | None] = ContextVar("celeriac-replaced-variables", default=None)


def run_in_own_context[T](trace: Callable[..., T], /, *args: object, **kwargs: object) -> T:
    """Call a task's tracer in a copy of the context, and keep only the variables that belong to the process."""
    before = copy_context()
    context = before.copy()
    replaced: _Replaced = {}
    context.run(_REPLACED.set, replaced)
    try:
        return context.run(trace, *args, **kwargs)
    finally:
        for variable, value in context.items():
            earlier, own = replaced.get(variable, (_UNSET, _UNSET))
            kept = earlier if value is own else value
            if variable is not _REPLACED and kept is not _UNSET and kept is not before.get(variable, _UNSET):
                variable.set(kept)


def note_variables_of_function() -> Callable[[], None]:
    """Return what to call after a task's function. Its handlers still see the variables, and what they set stays."""
    replaced = _REPLACED.get()
    before = copy_context()
    modules = len(sys.modules)

    def note() -> None:
        if replaced is None:
            return
        for variable, value in copy_context().items():
            earlier = before.get(variable, _UNSET)
            # Any other object may be a client, which must not connect again for each task.
            if (
                value is not earlier
                and _is_plain_data(value)
                and not _may_be_set_at_import(variable, modules)
            ):
                replaced[variable] = earlier, value

    return note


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
        elif kind is SimpleNamespace or hasattr(kind, "model_fields"):
            parts += getattr(part, "__dict__", {}).values()
        elif not (issubclass(kind, _SCALARS) or any(hasattr(kind, name) for name in _MODEL_ATTRIBUTES)):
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
