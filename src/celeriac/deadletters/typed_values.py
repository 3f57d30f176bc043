"""Keeps the types of a call that was not sent as JSON, although an operator edits its JSON form."""

import json
from contextlib import suppress
from typing import Any, NamedTuple

from kombu.utils import json as kombu_json

_SCALARS = (str, int, float, bool, type(None))


class _Source(NamedTuple):
    #: Keeps the id of the container from being reused.
    container: object
    text: str
    value: Any


class TypedValues:
    """The values for which the lists and objects of a JSON document stand."""

    def __init__(self) -> None:
        self._sources: dict[int, _Source] = {}

    def to_json(self, value: Any) -> Any:
        """Return a value in the form that is edited. An object that JSON cannot hold becomes an empty one."""
        if type(value) in _SCALARS:
            return value
        shown: Any = {}
        if isinstance(value, dict):
            shown = {_name_of(key): self.to_json(item) for key, item in value.items()}
        elif isinstance(value, list | tuple):
            shown = [self.to_json(item) for item in value]
        else:
            with suppress(TypeError, ValueError):
                encoded = json.loads(kombu_json.dumps(value))
                shown = encoded if isinstance(encoded, dict) else shown
        self._sources[id(shown)] = _Source(shown, json.dumps(shown), value)
        return shown

    def restore(self, edited: Any) -> Any:
        """Return the value for a part of the edited document. Whatever the edit has not changed keeps its type."""
        if not isinstance(edited, dict | list):
            return edited
        source, text = self._sources.get(id(edited)), json.dumps(edited)
        if source is not None and source.text == text:
            return source.value
        if source is None or not isinstance(source.value, dict | list | tuple):
            return kombu_json.loads(text)
        if isinstance(edited, list):
            items = [self.restore(item) for item in edited]
            return tuple(items) if isinstance(source.value, tuple) else items
        keys = {_name_of(key): key for key in source.value}
        return {keys.get(name, name): self.restore(item) for name, item in edited.items()}


def _name_of(key: object) -> str:
    if isinstance(key, str):
        return key
    return json.dumps(key) if type(key) in _SCALARS else repr(key)
