"""Access to the receivers of Celery's signals."""

from __future__ import annotations

import weakref
from typing import Any


def signal_receivers(signal: Any) -> list[object]:
    """Return the receivers of a Celery signal, for all senders."""
    receivers = (item() if isinstance(item, weakref.ref) else item for _, item in tuple(signal.receivers))
    return [receiver for receiver in receivers if receiver is not None]


def import_path_of(implementation: object) -> str:
    """Return "module:name" for a function, a class or an instance's class. An import path is returned as it is."""
    if isinstance(implementation, str):
        return implementation
    named: Any = implementation if hasattr(implementation, "__qualname__") else type(implementation)
    return f"{named.__module__}:{named.__qualname__}"
