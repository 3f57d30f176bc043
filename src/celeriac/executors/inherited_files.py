"""The application's open files and pipes at a fork, whose positions and data the slots would share."""

import io
import os
import stat
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from subprocess import Popen
lazy import fcntl


def reopen_readable_files(files: Iterable[io.FileIO], kept: Collection[int]) -> None:
    """Give this process a position of its own in each file that it can read, unless the descriptor is `kept`.

    A file that is being written at its end keeps the shared one, so that no process overwrites the output of another.

    Args:
        files: Their names are needed on a system without /proc.
    """
    names = {file.fileno(): getattr(file, "name", None) for file in files if not file.closed}
    regular = _regular_files()
    # Under a redirection, a standard stream and its copies are files. Closing any descriptor can release a lock.
    excluded = {*map(_identity_of, range(3)), *(regular[each] for each in regular if _holds_lock(each))}
    for descriptor, identity in regular.items():
        with suppress(OSError):  # It can no longer be opened.
            if descriptor not in kept and identity not in excluded and not _is_output(descriptor):
                _reopen(descriptor, names.get(descriptor))


def _regular_files() -> dict[int, tuple[int, int]]:
    identities = {}
    for descriptor in list_descriptors():
        with suppress(OSError):
            status = os.fstat(descriptor)
            if stat.S_ISREG(status.st_mode):
                identities[descriptor] = status.st_dev, status.st_ino
    return identities


def list_descriptors() -> list[int]:
    """Return this process's descriptors, of which some may already be closed."""
    try:
        return list(map(int, os.listdir("/dev/fd")))  # noqa: PTH208
    except OSError:
        return []


def _holds_lock(descriptor: int) -> bool:
    try:
        return b"lock:" in Path(f"/proc/self/fdinfo/{descriptor}").read_bytes()
    except OSError:
        return False


def _is_output(descriptor: int) -> bool:
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    if flags & os.O_ACCMODE == os.O_WRONLY:
        return True
    if flags & os.O_ACCMODE == os.O_RDONLY or flags & os.O_APPEND:
        return False
    # In this order, because another slot may be writing.
    size = os.fstat(descriptor).st_size
    return os.lseek(descriptor, 0, os.SEEK_CUR) >= size


def _reopen(descriptor: int, name: object) -> None:
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND | os.O_SYNC)
    try:
        # Unlike its name, this also finds a file that has been deleted or replaced.
        own = os.open(f"/proc/self/fd/{descriptor}", flags)
    except FileNotFoundError:
        if not isinstance(name, str | bytes | os.PathLike):
            raise
        own = os.open(name, flags)
    try:
        if _identity_of(own) == _identity_of(descriptor):
            os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(own, descriptor, inheritable=os.get_inheritable(descriptor))
    finally:
        os.close(own)


def _identity_of(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def pipe_inodes(programs: Iterable[Popen[bytes]]) -> dict[int, int]:
    """Return the open pipes from which this process reads the programs' output. Their input can be shared."""
    inodes = {}
    for program in programs:
        for name in ("stdout", "stderr"):
            # It has no such pipe, or has closed it.
            with suppress(AttributeError, OSError, ValueError):
                descriptor = getattr(program, name).fileno()
                inodes[descriptor] = os.fstat(descriptor).st_ino
    return inodes


def disable_pipe(descriptor: int) -> None:
    """Make reading a pipe fail. Closing it would free its number, and an end of file would look like a reply."""
    unusable = os.open(os.devnull, os.O_WRONLY)
    os.dup2(unusable, descriptor, inheritable=False)
    os.close(unusable)
