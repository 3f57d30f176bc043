"""A rotating log file that multiple processes can share without losing or interleaving lines."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celeriac.system import private_files
from celeriac.system.locks import lock_file


class MultiprocessRotatingFileHandler(logging.Handler):
    """Appends each record with a single write, and reopens the file after any process rotates it.

    Args:
        path: The log file. Its directory is created when the first record is written.
        max_bytes: The size at which the file is renamed to `path.1`, `path.1` to `path.2`, and so on.
        keep: The number of rotated files to retain.
    """

    def __init__(self, path: Path, *, max_bytes: int, keep: int) -> None:
        super().__init__()
        self._path = path
        self._max_bytes = max_bytes
        self._keep = keep
        self._descriptor: int | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record. Errors are passed to `handleError`."""
        try:
            line = (self.format(record) + "\n").encode(errors="backslashreplace")
            descriptor = self._get_or_reopen_descriptor()
            # A single write in append mode is atomic, even with concurrent writers.
            os.write(descriptor, line)
            if os.fstat(descriptor).st_size >= self._max_bytes:
                self._rotate()
        except Exception:  # as in the standard handlers, a logging error must not break the caller
            self.handleError(record)

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
        super().close()

    def _get_or_reopen_descriptor(self) -> int:
        """Return a descriptor for the current log file, reopening it if it has been rotated."""
        if self._descriptor is not None:
            if _is_same_file(self._descriptor, self._path):
                return self._descriptor
            os.close(self._descriptor)
        private_files.make_private_folder(self._path.parent)
        self._descriptor = private_files.open_private_file(self._path, os.O_WRONLY | os.O_APPEND)
        return self._descriptor

    def _rotate(self) -> None:
        with self._rotation_lock() as should_rotate:
            if not should_rotate:
                return
            for number in range(self._keep - 1, 0, -1):
                older = self._backup_path(number)
                if older.exists():
                    older.replace(self._backup_path(number + 1))
            if self._keep:
                self._path.replace(self._backup_path(1))
            else:
                self._path.unlink()

    @contextmanager
    def _rotation_lock(self) -> Iterator[bool]:
        """Lock the file for rotation. Yield False if another process has already rotated it.

        This opens a new descriptor, because forked processes share the write descriptor and would also share a lock
        on it.
        """
        try:
            descriptor = os.open(self._path, os.O_RDONLY)
        except FileNotFoundError:
            yield False
            return
        try:
            lock_file(descriptor, waits=True)
            is_full = os.fstat(descriptor).st_size >= self._max_bytes
            yield is_full and _is_same_file(descriptor, self._path)
        finally:
            os.close(descriptor)

    def _backup_path(self, number: int) -> Path:
        return self._path.with_name(f"{self._path.name}.{number}")


def _is_same_file(descriptor: int, path: Path) -> bool:
    """Return whether `path` still refers to the open file."""
    try:
        named = path.stat()
    except FileNotFoundError:
        return False
    opened = os.fstat(descriptor)
    return (named.st_ino, named.st_dev) == (opened.st_ino, opened.st_dev)
