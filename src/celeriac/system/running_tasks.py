"""Which task functions a worker is running, in its main process and in its pool processes."""

import mmap
import socket
import struct
import time

from celeriac.system.alive import process_may_be_alive
from celeriac.system.pool_process import PID_LIMIT, SLOT

#: The states of a pool process.
_IDLE, _RUNNING, _INTERRUPTED = 0, 1, 2
#: After the states comes the monotonic time at which the last task of a stopping worker ended.
_TIME = struct.Struct("d")


class RunningTasks:
    """The runs in progress, and whether the worker has interrupted them.

    The main process identifies a run of its own by a key, and one in a pool process by the id of that process.
    """

    def __init__(self) -> None:
        self._shared = mmap.mmap(-1, PID_LIMIT + _TIME.size)
        self._own: set[int] = set()
        self._interrupted: set[int] = set()

    def begin(self, key: int) -> bool:
        """Record the start of a run. Return False if it is in progress, because the task has called its own `run`."""
        if key in self._own:
            return False
        self._own.add(key)
        if SLOT.is_pool_process:
            self._shared[SLOT.pid] = _RUNNING
            SLOT.restore_time_limits()
        return True

    def is_running(self, key: int) -> bool:
        """Return whether a run of this process is in progress."""
        return key in self._own

    def is_running_in(self, pid: int | None) -> bool:
        """Return whether a pool process has a run in progress. Other executors number their tasks with any integer."""
        return pid is not None and 0 < pid < PID_LIMIT and self._shared[pid] != _IDLE and _is_alive(pid)

    def end(self, key: int) -> bool:
        """Record the end of a run, and return whether it was interrupted."""
        if SLOT.is_worker_stopping:
            _TIME.pack_into(self._shared, PID_LIMIT, time.monotonic())
        self._own.discard(key)
        if SLOT.is_pool_process:
            SLOT.lift_time_limits()
            state, self._shared[SLOT.pid] = self._shared[SLOT.pid], _IDLE
            return state == _INTERRUPTED
        if key in self._interrupted:
            self._interrupted.discard(key)
            return True
        return False

    def interrupt(self, key: int, pid: int | None) -> bool:
        """Mark a run as interrupted, in the pool process `pid` if there is one. Return False if it has ended."""
        if pid is not None:
            if self._shared[pid % PID_LIMIT] == _IDLE:
                return False
            self._shared[pid % PID_LIMIT] = _INTERRUPTED
            return True
        self._interrupted.add(key)
        if key in self._own:
            return True
        self._interrupted.discard(key)
        return False

    def is_ignoring_interruption(self, key: int, pid: int | None) -> bool:
        """Return whether an interrupted run is still in progress."""
        if pid is None:
            return key in self._interrupted
        return self._shared[pid % PID_LIMIT] == _INTERRUPTED and _is_alive(pid)

    @property
    def is_own_process_interrupted(self) -> bool:
        """Whether the worker has interrupted the run of this pool process."""
        return self._shared[SLOT.pid] == _INTERRUPTED

    @property
    def has_own(self) -> bool:
        """Whether this process is running a task."""
        return bool(self._own)

    @property
    def has_any(self) -> bool:
        """Whether any process of the worker is running a task that has not been interrupted."""
        if self._own.copy() - self._interrupted:
            return True
        pid = 0
        while (pid := self._shared.find(bytes([_RUNNING]), pid + 1, PID_LIMIT)) > 0:
            if _is_alive(pid):
                return True
        return False

    @property
    def idle_s(self) -> float:
        """How long ago the last task ended, counting only those that ended while the worker was stopping."""
        ended_at: float = _TIME.unpack_from(self._shared, PID_LIMIT)[0]
        return time.monotonic() - ended_at


def _is_alive(pid: int) -> bool:
    return process_may_be_alive(socket.gethostname(), pid)


#: Created at import, before any pool forks.
RUNNING = RunningTasks()
