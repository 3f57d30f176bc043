"""Thread-safe access to a worker's sets of active and reserved requests."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


def snapshot_request_set(requests: Iterable[Any]) -> tuple[Any, ...]:
    """Copy one of Celery's weak sets of requests, which another thread may be modifying."""
    while True:
        try:
            return tuple(requests)
        except RuntimeError:  # the set changed during the iteration
            continue
