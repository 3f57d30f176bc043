"""Separates a value into plain data and its *shape*, from which the types that a serializer would lose are restored.

A shape is None for data that needs none, and otherwise a list that starts with a tag. Restoring fills in the fields of
data classes and models without calling their constructors or validators, which have already seen the data.
"""

import dataclasses
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from importlib import import_module
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

type Shape = list[Any] | None

_SCALARS = frozenset({type(None), bool, int, float, str})
_KNOWN_TO_SERIALIZERS = (str, int, float, bytes, date, time, Decimal, UUID)
_COLLECTIONS: dict[str, type] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}


def reference_to(kind: type) -> str:
    """Return the name under which `find_class` finds a class."""
    return f"{kind.__module__}:{kind.__qualname__}"


def find_class(reference: str) -> type | None:
    """Return a class that a module defines, or None if there is none of this name."""
    module, _, path = reference.partition(":")
    if module not in sys.modules and module.rpartition(".")[2] == "__main__":
        return None  # Importing it would run a program.
    try:
        found: object = sys.modules.get(module) or import_module(module)
        for name in path.split("."):
            found = getattr(found, name)
    except ImportError, AttributeError, ValueError, TypeError:
        return None
    return found if isinstance(found, type) else None


def subclasses_named[T](base: type[T], reference: str) -> Iterator[type[T]]:
    """Yield the existing subclasses with a name. This finds classes that were created inside functions."""
    subclass: type[T]
    for subclass in type.__subclasses__(base):
        if reference_to(subclass) == reference:
            yield subclass
        yield from subclasses_named(subclass, reference)


def _pydantic_model_class() -> Any:
    return getattr(sys.modules.get("pydantic.main"), "BaseModel", ())


class Flattener:
    """Separates one value. `is_serializable` says whether the serializer has its own way to store an object."""

    def __init__(self, is_serializable: Callable[[object], bool]) -> None:
        self._is_serializable = is_serializable
        self._known: dict[type, bool] = {}

    def flatten(self, value: Any, *, is_in_model: bool = False) -> tuple[Any, Shape]:  # noqa: PLR0911
        """Return the plain data and the shape. An object of an unknown type is left to the serializer."""
        kind = type(value)
        if kind in _SCALARS:
            return value, None
        if isinstance(value, Enum):
            data, shape = self.flatten(value.value)
            is_found = find_class(reference_to(kind)) is kind
            return (data, ["enum", reference_to(kind), shape]) if is_found else (value, None)
        if isinstance(value, dict):
            return self._flatten_dict(value, is_in_model=is_in_model)
        if isinstance(value, list | tuple | set | frozenset):
            data, shapes = self._flatten_each(value, is_in_model=is_in_model)
            if hasattr(kind, "_fields") and find_class(reference_to(kind)) is kind:
                return data, ["namedtuple", reference_to(kind), shapes]
            tag = next(tag for tag, base in _COLLECTIONS.items() if isinstance(value, base))
            return data, [tag, shapes] if shapes or tag != "list" else None
        if isinstance(value, datetime) and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
            return value, ["zone", value.tzinfo.key]
        if isinstance(value, _KNOWN_TO_SERIALIZERS):
            return value, None
        if kind not in self._known:
            self._known[kind] = self._is_serializable(value)
        return (value, None) if self._known[kind] else self._flatten_object(value, is_in_model=is_in_model)

    def _flatten_each(self, values: Iterable[Any], *, is_in_model: bool) -> tuple[list[Any], list[Shape]]:
        pairs = [self.flatten(value, is_in_model=is_in_model) for value in values]
        shapes = [shape for _, shape in pairs]
        return [data for data, _ in pairs], shapes if any(shapes) else []

    def _flatten_dict(self, value: Mapping[Any, Any], *, is_in_model: bool) -> tuple[Any, Shape]:
        items, shapes = self._flatten_each(value.values(), is_in_model=is_in_model)
        if all(type(key) is str for key in value):
            by_key = {key: shape for key, shape in zip(value, shapes, strict=False) if shape}
            return dict(zip(value, items, strict=True)), ["dict", by_key] if by_key else None
        keys, key_shapes = self._flatten_each(value, is_in_model=is_in_model)
        names = [key if isinstance(key, str) else str(key) for key in keys]
        if len(set(names)) < len(names):
            names = list(map(repr, value))
        return dict(zip(names, items, strict=True)), ["keys", names, keys, key_shapes, shapes]

    def _flatten_object(self, value: Any, *, is_in_model: bool) -> tuple[Any, Shape]:
        kind = type(value)
        if isinstance(value, timedelta):
            return [value.days, value.seconds, value.microseconds], ["timedelta"]
        if isinstance(value, PurePath):
            return str(value), ["path"]
        if isinstance(value, _pydantic_model_class()):
            fields = {name: vars(value)[name] for name in kind.model_fields if name in vars(value)}
            data, shape = self.flatten(fields | (value.model_extra or {}), is_in_model=True)
            return data, ["model", reference_to(kind), shape, sorted(value.model_fields_set)]
        if dataclasses.is_dataclass(kind):
            fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
            data, shape = self.flatten(fields, is_in_model=is_in_model)
            return data, ["dataclass", reference_to(kind), shape]
        if is_in_model:
            adapter = import_module("pydantic").TypeAdapter(kind)
            data = adapter.dump_python(value, mode="json")
            if adapter.validate_python(data) != value:
                raise TypeError(f"pydantic cannot restore its {kind.__name__}")
            return data, ["adapted", reference_to(kind)]
        return value, None


def restore(data: Any, shape: Shape) -> Any:  # noqa: PLR0911, PLR0912 - one for each tag
    """Return the value that `Flattener.flatten` has separated. A missing class raises `LookupError`."""
    match shape:
        case None:
            return data
        case ["list" | "tuple" | "set" | "frozenset" as tag, shapes]:
            return _COLLECTIONS[tag](_restore_each(data, shapes))
        case ["dict", shapes]:
            return {key: restore(item, shapes.get(key)) for key, item in data.items()}
        case ["keys", names, keys, key_shapes, shapes]:
            items = _restore_each([data[name] for name in names], shapes)
            return dict(zip(_restore_each(keys, key_shapes), items, strict=True))
        case ["timedelta"]:
            return timedelta(*data)
        case ["zone", key]:
            return data.astimezone(ZoneInfo(key)) if isinstance(data, datetime) else data
        case ["path"]:
            return Path(data)
        case ["enum", reference, inner]:
            return _require_class(reference, Enum)(restore(data, inner))
        case ["namedtuple", reference, shapes]:
            return _require_class(reference, tuple)._make(_restore_each(data, shapes))
        case ["dataclass", reference, inner]:
            return _restore_dataclass(_require_class(reference, object), restore(data, inner))
        case ["model", reference, inner, fields_set]:
            base = import_module("pydantic").BaseModel
            # A generic model with arguments is in no module, and exists once its origin's module has used it.
            find_class(reference.partition("[")[0])
            model = find_class(reference) or next(subclasses_named(base, reference), None)
            if model is None or "<locals>" in reference or not issubclass(model, base):
                raise _missing_class_error(reference)
            construct: Any = vars(base)["model_construct"].__func__
            return construct(model, set(fields_set), **restore(data, inner))
        case ["adapted", reference]:
            adapter = import_module("pydantic").TypeAdapter(_require_class(reference, object))
            return adapter.validate_python(data)
    raise LookupError("it was stored by a newer version of Celeriac")


def _restore_each(items: list[Any], shapes: list[Shape]) -> list[Any]:
    return list(map(restore, items, shapes)) if shapes else items


def _restore_dataclass(kind: Any, values: dict[str, Any]) -> object:
    fields = dataclasses.fields(kind)
    instance = object.__new__(kind)
    for field in fields:
        if field.name in values:
            value = values[field.name]
        elif field.default_factory is not dataclasses.MISSING:
            value = field.default_factory()
        elif (value := field.default) is dataclasses.MISSING:
            raise LookupError(f'{kind.__name__} has gained the field "{field.name}", which has no default')
        object.__setattr__(instance, field.name, value)
    return instance


def _require_class(reference: str, base: type) -> Any:
    found = find_class(reference)
    if found is None or not issubclass(found, base):
        raise _missing_class_error(reference)
    return found


def _missing_class_error(reference: str) -> LookupError:
    return LookupError(f"the class {reference.replace(':', '.')} cannot be imported")
