"""Keeps the garbage collector from scanning the modules that a process imports as it starts."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def long_lived_objects() -> Iterator[None]:
    """Create objects, such as modules, without scanning them. The block must not run the application's code."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():
            # This moves them to the oldest generation. Frozen, they could keep files from being flushed at exit.
            gc.freeze()
            gc.unfreeze()
        if was_enabled:
            gc.enable()
