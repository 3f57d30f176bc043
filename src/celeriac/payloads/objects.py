"""The protocol of an object store, and its implementation in a shared directory."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol
from uuid import uuid4

from celeriac.system.posix import IS_POSIX
from celeriac.system.private_files import make_private_folder, open_private_file

#: The directory or key prefix, below the plan's location, that holds every object.
FOLDER = "celeriac-payloads"
#: The suffix of a file that is being written.
DRAFT = ".draft"


class StoredObject(NamedTuple):
    """An object's content, and when it was written, in epoch seconds on the store's clock."""

    data: bytes
    written_at: float


class ObjectStore(Protocol):
    """Named byte strings. Every method is thread-safe, and raises `OSError` if the store is unavailable."""

    def put(self, name: str, data: bytes) -> None:
        """Create or replace an object, atomically and durably."""

    def get(self, name: str) -> StoredObject | None:
        """Return an object, or None if the store is available and does not have it."""

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""

    def list(self) -> Iterator[tuple[str, float]]:
        """Yield the name of each object, and when it was written."""


class Directory:
    """An `ObjectStore` in a directory. A missing `FOLDER` is an outage, because its volume may not be mounted."""

    def __init__(self, path: Path) -> None:
        self._folder = path / FOLDER
        self._may_create = True

    def put(self, name: str, data: bytes) -> None:
        if self._may_create:
            make_private_folder(self._folder)
            self._may_create = False
        draft = self._folder / f"{uuid4().hex}{DRAFT}"
        try:
            with os.fdopen(open_private_file(draft, os.O_WRONLY), "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file)
            draft.replace(self._folder / name)
        except BaseException:
            draft.unlink(missing_ok=True)
            raise
        if not IS_POSIX:  # Windows cannot open a directory.
            return
        folder = os.open(self._folder, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)

    def get(self, name: str) -> StoredObject | None:
        path = self._folder / name
        # Something has been stored, so creating the folder now would only hide an outage.
        self._may_create = False
        try:
            with os.fdopen(os.open(path, os.O_RDONLY | (os.O_NOFOLLOW if IS_POSIX else 0)), "rb") as file:
                return StoredObject(file.read(), os.fstat(file.fileno()).st_mtime)
        except OSError as error:
            if path.is_symlink() or (isinstance(error, FileNotFoundError) and self._folder.is_dir()):
                return None
            raise

    def delete(self, name: str) -> None:
        (self._folder / name).unlink(missing_ok=True)

    def list(self) -> Iterator[tuple[str, float]]:
        with suppress(FileNotFoundError), os.scandir(self._folder) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):
                    yield entry.name, entry.stat(follow_symlinks=False).st_mtime
