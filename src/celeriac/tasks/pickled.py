"""Pickled arguments, for tasks whose policy sets `pickle`.

The pickle is sent as base64 text inside a JSON message. Workers therefore do not have to accept the pickle
serializer, and messages for other tasks and control commands are never unpickled.
"""

from __future__ import annotations

import pickle
from base64 import b64decode, b64encode
from collections.abc import Mapping

from celeriac.protocols import Args, Kwargs

_KEY = "celeriac-pickle"


def pickle_arguments(args: Args | None, kwargs: Kwargs | None) -> tuple[Args, Kwargs]:
    """Pack a call's arguments for sending. Arguments that are already packed, as in a retry, are unchanged."""
    args, kwargs = tuple(args or ()), dict(kwargs or {})
    if _pickled_payload(args, kwargs) is not None:
        return args, kwargs
    return ({_KEY: b64encode(pickle.dumps((args, kwargs), pickle.HIGHEST_PROTOCOL)).decode()},), {}


def unpickle_arguments(args: Args, kwargs: Kwargs) -> tuple[Args, Kwargs]:
    """Unpack the result of `pickle_arguments`. Other arguments are unchanged, and unpickling errors propagate."""
    payload = _pickled_payload(args, kwargs)
    if payload is None:
        return args, kwargs
    arguments: tuple[Args, Kwargs] = pickle.loads(b64decode(payload))  # noqa: S301 - the plan names the task
    return arguments


def _pickled_payload(args: Args, kwargs: Kwargs) -> str | None:
    is_packed = len(args) == 1 and not kwargs and isinstance(args[0], Mapping) and args[0].keys() == {_KEY}
    return str(args[0][_KEY]) if is_packed else None
