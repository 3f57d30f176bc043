"""Adjusts the garbage collector and the memory allocator of Celeriac's own processes."""

import atexit
import gc
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_M_ARENA_MAX = -8
#: More objects than a brief command creates, unless it imports a large application or keeps running.
_BRIEF_THRESHOLD = 200_000
#: The packages whose finalizers only close connections, which the operating system also does.
_CONNECTION_PACKAGES = {"redis", "_socket"}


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


def reduce_collections() -> None:
    """Spare a brief process most garbage collection, because most of its objects belong to modules."""
    gc.set_threshold(_BRIEF_THRESHOLD)
    atexit.register(_skip_collections_at_exit)


def _skip_collections_at_exit() -> None:
    """Keep Python from scanning every object several times as it exits, unless an object must be finalized.

    A module's variables are freed only by those scans, so a file that the application has left open needs them.
    """
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if _has_needed_finalizer(kind)}
    finalized = (each for each in objects if type(each) in kinds)
    if all(_is_standard_stream(each) or _is_closed_file(each) for each in finalized):
        gc.freeze()


def _has_needed_finalizer(kind: type) -> bool:
    if kind in (io.StringIO, io.BytesIO):
        return False
    packages = {str(base.__module__).partition(".")[0] for base in kind.__mro__ if "__del__" in vars(base)}
    return not packages <= _CONNECTION_PACKAGES


def _is_standard_stream(candidate: object) -> bool:
    """Return whether an object is a layer of a stream that Python flushes in any case."""
    for text in (sys.stdin, sys.stdout, sys.stderr):
        buffer = getattr(text, "buffer", None)
        if any(candidate is layer for layer in (text, buffer, getattr(buffer, "raw", None))):
            return True
    return False


def _is_closed_file(candidate: object) -> bool:
    with suppress(Exception):  # A detached stream raises an error, and an application's class can raise any.
        return isinstance(candidate, io.IOBase) and candidate.closed
    return False


def share_one_malloc_arena() -> None:
    """Make glibc reuse freed memory across threads. Call this before starting any.

    Otherwise a process that reads in short-lived threads grows until every arena has held the largest reading.
    """
    with suppress(AttributeError, ImportError, OSError, ValueError):  # Another C library.
        if os.confstr("CS_GNU_LIBC_VERSION") and "MALLOC_ARENA_MAX" not in os.environ:
            import ctypes  # noqa: PLC0415 - every command imports this module

            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)
