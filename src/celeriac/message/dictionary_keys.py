"""Finds the dictionary keys that JSON turns into text, so that `{7: 20}` would arrive as `{"7": 20}`."""

from collections.abc import Iterator
from types import NoneType

_MAPPINGS = (dict, frozendict)
_TEXT = frozenset({str})


def has_changing_keys(key_types: set[type]) -> bool:
    """Return whether JSON turns a dictionary key of one of these types into text."""
    return not key_types <= _TEXT and any(issubclass(kind, int | float | NoneType) for kind in key_types)


def lost_keys(sent: object, received: object) -> Iterator[object]:
    """Yield the dictionary keys in a value that a task would not find in what it receives."""
    if isinstance(sent, _MAPPINGS) and isinstance(received, dict):
        for key, value in sent.items():
            if key in received:
                yield from lost_keys(value, received[key])
            elif not isinstance(key, str):
                yield key
    elif isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        for pair in zip(sent, received, strict=False):
            yield from lost_keys(*pair)
