"""The application's open files and pipes at a fork, whose positions and data the slots would share."""

import io
import os
import stat
from collections.abc import Collection, Iterable
from contextlib import suppress
from subprocess import Popen
lazy import fcntl


def reopen_readable_files(files: Iterable[io.FileIO], kept: Collection[int]) -> None:
    """Give this process a position of its own in each file that it can read, unless the descriptor is `kept`.

    A file that is written at its position keeps the shared one, so that no process overwrites the output of another.
    """
    # Under a redirection, a standard stream and its copies are files.
    standard = set(map(_identity_of, range(3)))
    for file in files:
        with suppress(OSError, ValueError):  # It is closed, or can no longer be opened.
            descriptor = file.fileno()
            is_regular = stat.S_ISREG(os.fstat(descriptor).st_mode)
            if (
                is_regular
                and file.readable()
                and not _is_written_at_position(file)
                and descriptor not in kept
                and _identity_of(descriptor) not in standard
            ):
                _reopen(file)


def _is_written_at_position(file: io.FileIO) -> bool:
    return file.writable() and not fcntl.fcntl(file, fcntl.F_GETFL) & os.O_APPEND


def _reopen(file: io.FileIO) -> None:
    descriptor = file.fileno()
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND | os.O_SYNC)
    try:
        # Unlike its name, this also finds a file that has been deleted or replaced.
        own = os.open(f"/proc/self/fd/{descriptor}", flags)
    except FileNotFoundError:
        if isinstance(file.name, int):
            raise
        own = os.open(file.name, flags)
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
