"""The lock that allows only one `celeriac up` per project, and the file with its state."""

import os
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from celeriac.control.fleet.processes import LOCK, STATE, SupervisorState
from celeriac.errors import AlreadyRunning, SuperviseError
from celeriac.system import locks, private_files


class SupervisorLock:
    """A context manager that holds `up.lock`.

    Args:
        folder: The project's `.celeriac/` directory. It is created if necessary.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._descriptor: int | None = None

    def __enter__(self) -> Self:
        """Acquire the lock.

        Raises:
            AlreadyRunning: If another supervisor holds it.
            SuperviseError: If the directory is not writable.
        """
        lock = self.folder / LOCK
        try:
            private_files.make_private_folder(self.folder)
            descriptor = private_files.open_private_file(lock, os.O_RDWR)
        except OSError as error:
            raise SuperviseError(
                "UP-002",
                f"cannot write in {self.folder}: {error.strerror}",
                fix="make the folder writable; in a read-only project, mount a volume on it, or make it a symbolic "
                "link to a writable directory",
            ) from error
        if not locks.lock_file(descriptor):
            holder = os.read(descriptor, 32).decode(errors="replace").strip()
            os.close(descriptor)
            raise AlreadyRunning(
                "UP-001",
                f"this project is already running, started by process {holder or 'unknown'}",
                at=str(lock),
                fix=f"see `celeriac status`, or stop it with `kill {holder}`" if holder else None,
            )
        os.ftruncate(descriptor, 0)
        os.write(descriptor, f"{os.getpid()}\n".encode())
        self._descriptor = descriptor
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        (self.folder / STATE).unlink(missing_ok=True)
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def write_state_file(self, state: SupervisorState) -> None:
        """Replace the state file atomically."""
        private_files.replace_file_atomically(self.folder / STATE, msgspec.json.encode(state))
