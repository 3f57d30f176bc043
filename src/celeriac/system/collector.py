"""Adjusts the garbage collector and the memory allocator of Celeriac's own processes."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_M_ARENA_MAX = -8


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


def share_one_malloc_arena() -> None:
    """Make glibc reuse freed memory across threads. Call this before starting any.

    Otherwise a process that reads in short-lived threads grows until every arena has held the largest reading.
    """
    with suppress(AttributeError, ImportError, OSError, ValueError):  # Another C library.
        if os.confstr("CS_GNU_LIBC_VERSION") and "MALLOC_ARENA_MAX" not in os.environ:
            import ctypes  # noqa: PLC0415 - every command imports this module

            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)
