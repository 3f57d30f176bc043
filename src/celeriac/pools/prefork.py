"""Celery's prefork pool, with time limits that do not include the time spent storing a task's result."""

from __future__ import annotations

import mmap
import os
import socket
import struct
from typing import Any

from billiard import pool as billiard_pool
from celery import signals
from celery.concurrency import prefork

from celeriac.alive import may_be_alive
from celeriac.compat.prefork import JobTrackingPool
from celeriac.pools.forking import prepare_to_fork
from celeriac.stores.loops import BackgroundLoop, loop_failures
from celeriac.stores.slots import SLOT

#: The id of a child process with a failed background loop, and a description of the failure.
_FAILURE = struct.Struct("=q200s")
_CHECK_INTERVAL_S = 2.0


class TimeLimits(billiard_pool.TimeoutHandler):
    """billiard's timeout handler, which here ignores tasks whose function has already returned."""

    def on_soft_timeout(self, job: Any) -> None:
        if not _has_task_function_returned(job):
            super().on_soft_timeout(job)

    def on_hard_timeout(self, job: Any) -> None:
        if not _has_task_function_returned(job):
            super().on_hard_timeout(job)


def _has_task_function_returned(job: Any) -> bool:
    return any(SLOT.is_storing_outcome(pid) for pid in job.worker_pids())


class Pool(JobTrackingPool):
    """The process pool for a worker that has an event loop."""

    TimeoutHandler = TimeLimits


class BlockingPool(billiard_pool.Pool):
    """The process pool for a worker without an event loop."""

    TimeoutHandler = TimeLimits


class TaskPool(prefork.TaskPool):
    """The pool class that replaces Celery's for `-P prefork`."""

    Pool = Pool
    BlockingPool = BlockingPool

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        # Shared with the children. One failure is enough to fail the probe, so they may overwrite each other's.
        self._child_failure = mmap.mmap(-1, _FAILURE.size)

    def on_start(self) -> None:
        if self.forking_enable:
            prepare_to_fork()
            signals.worker_process_init.connect(self._monitor_child, weak=False)
        super().on_start()

    @property
    def failures(self) -> list[str]:
        """The background loops that have died or stalled in a child. The worker's heartbeat reports them."""
        pid, failure = _FAILURE.unpack_from(self._child_failure)
        if not may_be_alive(socket.gethostname(), pid):
            return []
        return [failure.rstrip(b"\0").decode(errors="replace") + f" in process {pid}"]

    def _monitor_child(self, **_: Any) -> None:
        BackgroundLoop("health", self._report_failures, _CHECK_INTERVAL_S).start()

    def _report_failures(self) -> None:
        if failures := loop_failures():
            _FAILURE.pack_into(self._child_failure, 0, os.getpid(), "; ".join(failures).encode())
        elif _FAILURE.unpack_from(self._child_failure)[0] == os.getpid():
            _FAILURE.pack_into(self._child_failure, 0, 0, b"")
