"""Locks that the threads and processes of one worker share."""

import mmap
import threading

from celeriac.system.posix import IS_POSIX
from celeriac.system.private_files import open_anonymous_file

if IS_POSIX:
    import fcntl


class WorkerLock:
    """A lock that nobody waits for. The kernel releases it when its holder's process dies.

    Attributes:
        flag: One shared byte that is set while the lock is held, or if its last holder has died. Reading it needs no
            system call.
    """

    def __init__(self) -> None:
        self.flag = mmap.mmap(-1, 1)
        self._thread_lock = threading.Lock()
        self._file: int | None = None

    def share_with_children(self) -> None:
        """Extend the lock to the processes that are forked from now on."""
        if self._file is None:
            self._file = open_anonymous_file()

    def acquire(self) -> bool:
        """Take the lock if it is free, and return whether it was."""
        if not self._thread_lock.acquire(blocking=False):
            return False
        try:
            if self._file is not None:
                fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            self._thread_lock.release()
            return False
        self.flag[0] = 1
        return True

    def is_held(self) -> bool:
        """Return whether a live process holds the lock, and clear the flag of a dead one."""
        if self.flag[0] and self.acquire():
            self.release()
        return bool(self.flag[0])

    def release(self) -> None:
        """Release the lock, from any thread of the process that holds it."""
        self.flag[0] = 0
        if self._file is not None:
            fcntl.lockf(self._file, fcntl.LOCK_UN)
        self._thread_lock.release()


#: Held by a running task that may have killed a worker, and for a task that must run alone. See `worker.runs`.
SUSPECT_LOCK, ISOLATION_LOCK = WorkerLock(), WorkerLock()
