"""Finds the dictionary keys that JSON turns into text, so that `{7: 20}` would arrive as `{"7": 20}`."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from types import NoneType

_MAPPINGS = (dict, frozendict)
_CONTAINERS = (*_MAPPINGS, list, tuple)
_PLAIN = frozenset({str, int, float, bool, NoneType})
#: The encoder reports a value that is nested more deeply, or that contains itself.
_MAX_DEPTH = 200


def has_changing_keys(args: Sequence[object], kwargs: Mapping[str, object]) -> bool:
    """Return whether a call's arguments contain a dictionary with a key that JSON turns into text."""
    values = [*args, *kwargs.values()] if kwargs else args
    for _ in range(_MAX_DEPTH):
        if {*map(type, values)} <= _PLAIN:
            return False
        containers = {id(value): value for value in values if isinstance(value, _CONTAINERS)}.values()
        mappings = [each for each in containers if isinstance(each, _MAPPINGS)]
        if any(issubclass(kind, int | float | NoneType) for kind in set(map(type, chain(*mappings)))):
            return True
        sequences = [each for each in containers if isinstance(each, list | tuple)]
        values = list(chain(*sequences, *(each.values() for each in mappings)))
    return False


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
