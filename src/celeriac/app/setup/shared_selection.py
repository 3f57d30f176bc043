"""The broker selection that a project's processes share, through a state file and a lock.

The file names the selected broker. Every long-running process (`up`, a worker, beat, the recorder) holds a shared
lock on the selection, and a process that starts meanwhile uses the same broker. When the last of them exits, the
kernel releases the lock and the next process selects a broker again.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from celeriac.errors import redacted
from celeriac.system import private_files
from celeriac.system.locks import lock_file
from celeriac.system.posix import IS_POSIX

FILE = "broker.json"
LOCK = "broker.lock"
#: Locking is retried, because a process that only tests the lock also holds it for an instant.
_LOCK_ATTEMPTS = 3
_LOCK_RETRY_S = 0.01
#: The longest time to wait for another process to select a broker.
_SELECTION_TIMEOUT_S = 30.0


class BrokerSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The broker that is in use, and why.

    Attributes:
        broker: Its URL without the password.
        because: The reason why it was selected.
        since: When it was selected, in epoch seconds.
        pid: The process that selected it.
    """

    broker: str
    because: str
    since: float
    pid: int

    def find_matching_broker_url(self, brokers: tuple[str, ...]) -> str | None:
        """Return the URL in `brokers` that was selected, or None if there is none."""
        return next((url for url in brokers if redacted(url) == self.broker), None)


def new_broker_selection(broker: str, because: str) -> BrokerSelection:
    """Return a selection that this process has made just now."""
    return BrokerSelection(broker=redacted(broker), because=because, since=time.time(), pid=os.getpid())


#: The lock descriptors, which stay open until this process exits.
_lock_descriptors: dict[Path, int] = {}


def read_active_broker_selection(folder: Path) -> BrokerSelection | None:
    """Return the selection that the project's running processes use, or None if none is running.

    `folder` is the project's `.celeriac/`. If another process is selecting a broker, this waits for it.
    """
    if not (IS_POSIX and (folder / LOCK).exists()):
        return None
    with _open_lock_file(folder) as descriptor:
        if lock_file(descriptor):
            return None
        # The selecting process holds the lock exclusively until it has written the file.
        deadline = time.monotonic() + _SELECTION_TIMEOUT_S
        while not lock_file(descriptor, shared=True) and time.monotonic() < deadline:
            time.sleep(_LOCK_RETRY_S)
        return read_last_broker_selection(folder)


def read_last_broker_selection(folder: Path) -> BrokerSelection | None:
    """Return the most recent selection, even if no process is using it any more."""
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=BrokerSelection)
    except OSError, msgspec.DecodeError:
        return None


def lock_broker_selection(folder: Path, choose: Callable[[], BrokerSelection]) -> BrokerSelection:
    """Lock the active selection until this process exits. If there is none, call `choose` to make one.

    If `choose` raises an exception, nothing stays locked.

    Raises:
        OSError: If the directory is not writable.
    """
    private_files.make_private_folder(folder)
    descriptor = _lock_descriptors.get(folder)
    if descriptor is None:
        descriptor = private_files.open_private_file(folder / LOCK, os.O_RDWR)
    try:
        for _ in range(_LOCK_ATTEMPTS):
            if lock_file(descriptor):
                _write_selection_file(folder, choose())
                break
            time.sleep(_LOCK_RETRY_S)
        # Another process may have selected a broker between the two locks, so read the file again.
        lock_file(descriptor, shared=True, waits=True)
        selection = read_last_broker_selection(folder)
        if selection is None:  # The file has been deleted in the meantime.
            selection = choose()
            _write_selection_file(folder, selection)
    except BaseException:
        os.close(descriptor)
        _lock_descriptors.pop(folder, None)
        raise
    _lock_descriptors[folder] = descriptor
    return selection


def _write_selection_file(folder: Path, selection: BrokerSelection) -> None:
    private_files.replace_file_atomically(folder / FILE, msgspec.json.encode(selection))


@contextmanager
def _open_lock_file(folder: Path) -> Iterator[int]:
    descriptor = os.open(folder / LOCK, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
