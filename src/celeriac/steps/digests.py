"""Digests by which a run compares a value with the one that an earlier run had, in another process."""

import dataclasses
from collections.abc import Mapping

from celeriac.flow.identity import digest_of_arguments
from celeriac.message.limits import require_within_limits
from celeriac.message.nesting import too_deep_error

_SHORT_DIGEST_CHARS = 12


def short_digest(value: object) -> int:
    """Return a digest that is small enough for a journal to store many. It is never 0."""
    return int(digest_of_arguments(value)[:_SHORT_DIGEST_CHARS], 16) or 1


def comparable(value: object) -> object:
    """Return a value with each dataclass and pydantic model in it replaced by its fields.

    Their serialized forms list a set in an order that differs between processes.
    """
    require_within_limits(value, "the value")
    try:
        return _replace_records(value)
    except RecursionError:
        raise too_deep_error() from None


def _replace_records(value: object) -> object:
    if isinstance(value, Mapping):
        return {key: _replace_records(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_replace_records, value))
    if isinstance(value, type):
        return value
    if dataclasses.is_dataclass(value):
        return {
            field.name: _replace_records(getattr(value, field.name, None))
            for field in dataclasses.fields(value)
        }
    if hasattr(type(value), "model_fields") and hasattr(value, "model_dump"):
        return _replace_records(value.model_dump())
    return value
