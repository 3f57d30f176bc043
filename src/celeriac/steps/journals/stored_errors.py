"""The stored form of an exception, from which a later run raises one that the same `except` clause catches."""

import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from celeriac.errors import StepError
from celeriac.flow.exceptions import is_successful_exit
from celeriac.flow.waits.value_types import find_class, reference_to, subclasses_named
from celeriac.flow.waits.values import StoredValue, ValueCodec

_HANDLED = "celeriac_is_handled"
_FAILED_CLEANUP = "celeriac_is_failed_cleanup"
_MAX_TEXT_CHARS = 10_000
#: Built-in exceptions keep these outside of their `__dict__` and their arguments.
_BUILTIN_FIELDS = {OSError: ("filename", "filename2"), ImportError: ("name", "path")}


def is_final(error: BaseException | None) -> bool:
    """Return whether a retry of the task is pointless: this is a misuse, an exit with 0, or a step's stored failure."""
    return isinstance(error, StepError) or is_successful_exit(error) or is_handled(error)


def is_handled(error: BaseException | None) -> bool:
    """Return whether this is a step's failure that every later run raises again."""
    return hasattr(error, _HANDLED)


def mark_as_handled(error: BaseException, step: str) -> None:
    """Record that every later run raises this exception, and say so in its traceback."""
    if not is_handled(error):
        vars(error)[_HANDLED] = True
        with suppress(AttributeError):  # It is frozen.
            error.add_note(
                f'The task went on after this failure of the step "{step}", so every later run raises it again. '
                "To try the step again, replay the task with --from-step."
            )


def mark_as_failed_cleanup(error: BaseException) -> None:
    """Record that a cancelled task has raised this exception. Its first message cannot show that it has a journal."""
    vars(error)[_FAILED_CLEANUP] = True


def is_failed_cleanup(error: BaseException | None) -> bool:
    """Return whether `mark_as_failed_cleanup` has been called for an exception."""
    return hasattr(error, _FAILED_CLEANUP)


def related_errors(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, its causes and its members."""
    pending, seen = [error], set()
    while pending:
        if (current := pending.pop()) is not None and id(current) not in seen:
            seen.add(id(current))
            yield current
            pending += (current.__cause__, current.__context__)
            pending += current.exceptions if isinstance(current, BaseExceptionGroup) else ()


def encode_failure(codec: ValueCodec, error: BaseException, name: str) -> StoredValue:
    """Serialize an exception with its class, its arguments and as many of its attributes as possible."""
    try:
        return codec.encode(_describe(codec, error), name)
    except Exception:  # It is too large, or one of its methods has raised.
        with_text = {"classes": _classes_of(error), "args": []}
        with suppress(Exception):
            with_text["args"] = [ascii(str(error))[1:-1][:_MAX_TEXT_CHARS]]
        return codec.encode(with_text, name)


def _classes_of(error: BaseException) -> list[str]:
    return [reference_to(kind) for kind in type(error).__mro__ if issubclass(kind, BaseException)]


def _describe(codec: ValueCodec, error: BaseException, *enclosing: BaseException) -> dict[str, object]:
    def is_storable(value: object) -> bool:
        try:
            codec.decode(codec.encode(value, "attribute"), "attribute")
        except StepError:
            return False
        return True

    def describe_errors(value: object) -> list[Any] | None:
        """Describe a container of exceptions, such as the `error_list` of Django's `ValidationError`."""
        if isinstance(value, BaseException):
            is_cycle = any(value is outer for outer in enclosing)
            return (
                ["self"]
                if value is error
                else None
                if is_cycle
                else ["error", _describe(codec, value, error, *enclosing)]
            )
        if isinstance(value, list | dict) and value:
            items = value.values() if isinstance(value, dict) else value
            members = [describe_errors(item) for item in items]
            keys = list(map(str, value)) if isinstance(value, dict) else None
            return ["members", members, keys] if all(members) else None
        return None

    described: dict[str, Any] = {"classes": _classes_of(error), "attributes": {}, "objects": {}, "errors": {}}
    if isinstance(error, BaseExceptionGroup):
        return described | {
            "args": [error.message],
            "members": [_describe(codec, item) for item in error.exceptions],
        }
    described["args"] = [item if is_storable(item) else str(item) for item in error.args]
    if isinstance(error, getattr(sys.modules.get("pydantic_core"), "ValidationError", ())):
        invalid: Any = error
        return described | {"pydantic": [invalid.title, json.loads(invalid.json(include_url=False))]}
    fields = [name for kind, names in _BUILTIN_FIELDS.items() if isinstance(error, kind) for name in names]
    described["fields"] = {
        name: value for name in fields if (value := getattr(error, name)) and is_storable(value)
    }
    for name, value in vars(error).items():
        if name in (_HANDLED, "__notes__"):
            continue
        if is_storable(value):
            described["attributes"][name] = value
        elif (errors := describe_errors(value)) is not None:
            described["errors"][name] = errors
        elif type(value).__name__ == "__proxy__":  # Django's lazily translated text
            described["attributes"][name] = str(value)
        else:
            # A handler often reads something like `error.response.status_code`.
            described["objects"][name] = {
                key: item
                for key, item in getattr(value, "__dict__", {}).items()
                if type(item) in (type(None), bool, int, float, str) and not key.startswith("_")
            }
    return described


def rebuild_failure(described: dict[str, Any]) -> BaseException:
    """Return an exception like the one that `encode_failure` has serialized. Its class's constructor is not called.

    Raises:
        StepError: If its class exists but cannot be created, because a base class could take another branch.
    """
    if "pydantic" in described:
        return _rebuild_validation_error(*described["pydantic"])
    args = list(described["args"])
    if "members" in described:
        args.append([rebuild_failure(member) for member in described["members"]])
    kind = next(filter(None, map(_find_exception_class, described["classes"])), Exception)
    builtin: Any = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    try:
        error: BaseException = builtin.__new__(kind, *args)
        builtin.__init__(error, *args)
    except TypeError as refusal:
        raise StepError(
            "TASK-034",
            f"the stored {kind.__qualname__} of a failed step cannot be raised again: {refusal}",
            fix="catch it inside the step's function, and return a value or raise an exception of your own",
        ) from None
    for name, value in described.get("fields", {}).items():
        setattr(error, name, value)
    vars(error).update(described.get("attributes", {}))
    vars(error).update(
        {name: SimpleNamespace(**fields) for name, fields in described.get("objects", {}).items()}
    )
    vars(error).update(
        {name: _rebuild_errors(item, error) for name, item in described.get("errors", {}).items()}
    )
    return error


def _rebuild_errors(described: list[Any], owner: BaseException) -> Any:
    match described:
        case ["error", inner]:
            return rebuild_failure(inner)
        case ["members", members, keys]:
            items = [_rebuild_errors(member, owner) for member in members]
            return items if keys is None else dict(zip(keys, items, strict=True))
    return owner


def _rebuild_validation_error(title: str, errors: list[dict[str, Any]]) -> BaseException:
    core = import_module("pydantic_core")
    lines = [
        {
            "type": core.PydanticCustomError(item["type"], item["msg"], item.get("ctx")),
            "loc": tuple(item["loc"]),
            "input": item.get("input"),
        }
        for item in errors
    ]
    error: BaseException = core.ValidationError.from_exception_data(title, lines)
    return error


def _find_exception_class(reference: str) -> type[BaseException] | None:
    if (found := find_class(reference)) is not None:
        return found if issubclass(found, BaseException) else None
    # Each call of a function, or each client of a library such as botocore, can create a class of this name.
    kinds = tuple(dict.fromkeys(subclasses_named(Exception, reference)))
    return type(kinds[0].__name__, kinds, {}) if len(kinds) > 1 else next(iter(kinds), None)
