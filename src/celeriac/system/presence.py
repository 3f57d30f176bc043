"""Lets processes on one host tell whether any of them still uses something, although they share no directory."""

import os
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from celeriac.system.locks import lock_file
from celeriac.system.posix import IS_POSIX


class Presence:
    """Makes `is_present(name)` true until it is closed or collected, or its process and that one's forks end."""

    def __init__(self, name: str) -> None:
        descriptor = _open(name, os.O_CREAT)
        self._release = None
        if descriptor is not None:
            self._release = weakref.finalize(self, os.close, descriptor)
            with suppress(OSError):  # The file system may have no locks.
                lock_file(descriptor, shared=True, waits=True)

    def close(self) -> None:
        """End the presence."""
        if self._release is not None:
            self._release()


def is_present(name: str) -> bool:
    """Return whether a process of this user has a `Presence` with this name. If that is unknown, it has none."""
    descriptor = _open(name, 0)
    if descriptor is None:
        return False
    # The test takes the lock for an instant, which another test would mistake for a presence.
    with taking_turns("presence"):
        try:
            return not lock_file(descriptor)
        except OSError:
            return False
        finally:
            os.close(descriptor)


@contextmanager
def taking_turns(name: str) -> Iterator[None]:
    """Run the block in one of this user's processes at a time."""
    descriptor = _open(name, os.O_CREAT)
    if descriptor is None:
        yield
        return
    try:
        with suppress(OSError):
            lock_file(descriptor, waits=True)
        yield
    finally:
        os.close(descriptor)


def _open(name: str, flags: int) -> int | None:
    if not IS_POSIX:
        return None
    try:
        path = Path(tempfile.gettempdir(), f"celeriac-{os.getuid()}-{name}.lock")
        descriptor = os.open(path, flags | os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    except OSError:
        return None
    # Any user can create a file in that directory.
    if os.fstat(descriptor).st_uid != os.getuid():
        os.close(descriptor)
        return None
    return descriptor
