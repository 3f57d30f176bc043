"""The choice of a broker as the processes of a project share it: a file that says which, a lock that says whether.

While a process that works on the choice lives (`up`, a worker, beat, the recorder), it holds the lock, and it is
in force: whoever starts then follows it. When the last of them is gone, the kernel has let go of the lock, and the next
to start chooses anew.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from celeriac import private_files
from celeriac.errors import redacted
from celeriac.stores.locks import lock_file

FILE = "broker.json"
LOCK = "broker.lock"
#: a process that looks whether somebody holds the lock holds it for an instant itself
_LOOKS = 3
_LOOK_AGAIN_S = 0.01
#: at most this long somebody is choosing
_CHOOSING_S = 30.0


class BrokerSelection(msgspec.Struct, frozen=True, kw_only=True):
    """Which broker is in use, and why.

    broker: its URL without the password; because: in words; since: epoch seconds; pid: of the process that chose.
    """

    broker: str
    because: str
    since: float
    pid: int

    def find_selected_broker(self, brokers: tuple[str, ...]) -> str | None:
        """Find the broker that was chosen; None if it is none of these."""
        return next((url for url in brokers if redacted(url) == self.broker), None)


def new_broker_selection(broker: str, because: str) -> BrokerSelection:
    """Write down a choice made now, by this process."""
    return BrokerSelection(broker=redacted(broker), because=because, since=time.time(), pid=os.getpid())


#: kept open for as long as this process lives
_held: dict[Path, int] = {}


def active_broker_selection(folder: Path) -> BrokerSelection | None:
    """Return the choice that running processes of the project work on; None if there are none.

    folder: the project's `.celeriac/`. Waits while somebody is choosing.
    """
    if not (folder / LOCK).exists():
        return None
    with _open_lock_file(folder) as descriptor:
        if lock_file(descriptor):
            return None
        # Who chooses holds it alone until the file says what was chosen.
        deadline = time.monotonic() + _CHOOSING_S
        while not lock_file(descriptor, shared=True) and time.monotonic() < deadline:
            time.sleep(_LOOK_AGAIN_S)
        return last_broker_selection(folder)


def last_broker_selection(folder: Path) -> BrokerSelection | None:
    """Return the choice that was made last, in force or not."""
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=BrokerSelection)
    except (OSError, msgspec.DecodeError):
        return None


def lock_broker_selection(folder: Path, choose: Callable[[], BrokerSelection]) -> BrokerSelection:
    """Hold the choice in force until this process ends; where there is none, `choose` it.

    Raises: what `choose` raises; nothing is held then. OSError if the folder cannot be written.
    """
    private_files.make_private_folder(folder)
    descriptor = _held.get(folder)
    if descriptor is None:
        descriptor = private_files.open_private_file(folder / LOCK, os.O_RDWR)
    try:
        for _ in range(_LOOKS):
            if lock_file(descriptor):
                _write_selection_file(folder, choose())
                break
            time.sleep(_LOOK_AGAIN_S)
        # Nobody can have chosen otherwise between the two locks unless everybody here now takes that choice.
        lock_file(descriptor, shared=True, waits=True)
        choice = last_broker_selection(folder)
        if choice is None:  # somebody has removed the file under us
            choice = choose()
            _write_selection_file(folder, choice)
    except BaseException:
        os.close(descriptor)
        _held.pop(folder, None)
        raise
    _held[folder] = descriptor
    return choice


def _write_selection_file(folder: Path, choice: BrokerSelection) -> None:
    private_files.replace_file(folder / FILE, msgspec.json.encode(choice))


@contextmanager
def _open_lock_file(folder: Path) -> Iterator[int]:
    descriptor = os.open(folder / LOCK, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
