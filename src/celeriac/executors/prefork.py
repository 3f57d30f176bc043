"""Celery's prefork pool, with time limits that end a task's commands, and exclude the time to store its result."""

from __future__ import annotations

import mmap
import os
import signal
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from billiard import pool as billiard_pool
from celery import signals
from celery.concurrency import asynpool, prefork

from celeriac.compat.prefork import JobTrackingPool, accepted_at, job_pipe_of, running_job_of
from celeriac.executors.forking import (
    configure_fork_start_method,
    raise_soft_time_limit,
    share_redis_connections,
)
from celeriac.stores.idle import MAIN_THREAD_TIMERS
from celeriac.system.alive import process_may_be_alive
from celeriac.system.descriptors import DESCRIPTORS
from celeriac.system.loops import BackgroundLoop, describe_dead_or_stalled_loops
from celeriac.system.polling import wait_until_readable
from celeriac.system.pool_process import SLOT
from celeriac.system.task_commands import COMMANDS, TaskCommands
from celeriac.worker.request import Request

#: The id of a child process with a failed background loop, and a description of the failure.
_FAILURE = struct.Struct("=q200s")
_CHECK_INTERVAL_S = 2.0


class TimeLimitHandler(billiard_pool.TimeoutHandler):
    """billiard's timeout handler, which here ignores tasks whose function has already returned."""

    def on_soft_timeout(self, job: Any) -> None:
        if not _has_task_function_returned(job):
            super().on_soft_timeout(job)

    def on_hard_timeout(self, job: Any) -> None:
        if not _has_task_function_returned(job):
            with _ending_commands_of(None if job.ready() else job):
                super().on_hard_timeout(job)


def _has_task_function_returned(job: Any) -> bool:
    return any(SLOT.is_process_storing_result(pid) for pid in job.worker_pids())


@contextmanager
def _ending_commands_of(job: Any) -> Iterator[None]:
    """End the commands of a job, if there is one, after the block has signalled its process."""
    started_at = None if job is None else accepted_at(job)
    found = [TaskCommands.of_pool_process(pid, started_at) for pid in job.worker_pids()] if started_at else []
    found = [commands for commands in found if commands.find()]
    try:
        yield
    finally:
        for commands in found:
            commands.end_in_background()


class _BlockingChild(billiard_pool.Worker):
    """A child process that raises a soft time limit inside a coroutine too."""

    def on_loop_start(self, pid: int) -> None:
        signal.signal(signal.SIGUSR1, raise_soft_time_limit)
        share_redis_connections()
        DESCRIPTORS.fill()
        self.wait_for_job: Callable[[], Any] = partial(self._next_job, self.wait_for_job)
        super().on_loop_start(pid)

    def _next_job(self, receive: Callable[[], Any]) -> Any:
        if COMMANDS.has_ended_commands or DESCRIPTORS.is_spent:
            sys.exit(billiard_pool.EX_RECYCLE)
        MAIN_THREAD_TIMERS.get().run(partial(wait_until_readable, [job_pipe_of(self)]))
        return receive()


class _Child(_BlockingChild, asynpool.Worker):
    """The same for a worker that has an event loop."""

    def after_fork(self) -> None:
        # The children of a blocking pool share one pipe, so they cannot tell whether a job is theirs.
        MAIN_THREAD_TIMERS.get().is_enabled = True
        super().after_fork()


class BlockingPool(billiard_pool.Pool):
    """The process pool for a worker without an event loop."""

    TimeoutHandler = TimeLimitHandler
    Worker = _BlockingChild

    def terminate_job(self, pid: int, sig: int | None = None) -> None:
        with _ending_commands_of(None if sig == signal.SIGUSR1 else running_job_of(self, pid)):
            super().terminate_job(pid, sig)

    def mark_as_worker_lost(self, job: Any, exitcode: int) -> None:
        with _ending_commands_of(job):
            super().mark_as_worker_lost(job, exitcode)


class Pool(JobTrackingPool, BlockingPool):
    """The process pool for a worker that has an event loop."""

    Worker = _Child


class TaskPool(prefork.TaskPool):
    """The pool class that replaces Celery's for `-P prefork`."""

    Pool = Pool
    BlockingPool = BlockingPool

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        share_redis_connections()
        # Shared with the children. One failure is enough to fail the probe, so they may overwrite each other's.
        self._child_failure = mmap.mmap(-1, _FAILURE.size)

    def on_start(self) -> None:
        if self.forking_enable:
            configure_fork_start_method()
            signals.worker_process_init.connect(self._start_health_reporting_in_child, weak=False)
        super().on_start()

    def apply_async(self, target: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        """Pass a task to a free child, which may kill the worker before its report of the start has been read."""
        request = getattr(options.get("accept_callback"), "__self__", None)
        if self.uses_semaphore and self.options.get("semaphore") is not None and isinstance(request, Request):
            request.record_start()
        return super().apply_async(target, args, kwargs, **options)

    @property
    def failures(self) -> list[str]:
        """The background loops that have died or stalled in a child. The worker's heartbeat reports them."""
        pid, failure = _FAILURE.unpack_from(self._child_failure)
        if not process_may_be_alive(socket.gethostname(), pid):
            return []
        return [failure.rstrip(b"\0").decode(errors="replace") + f" in process {pid}"]

    def _start_health_reporting_in_child(self, **_: Any) -> None:
        monitor = BackgroundLoop("health", self._write_loop_failures_to_shared_memory, _CHECK_INTERVAL_S)
        monitor.start_with_first_other_loop()

    def _write_loop_failures_to_shared_memory(self) -> None:
        if failures := describe_dead_or_stalled_loops():
            _FAILURE.pack_into(self._child_failure, 0, os.getpid(), "; ".join(failures).encode())
        elif _FAILURE.unpack_from(self._child_failure)[0] == os.getpid():
            _FAILURE.pack_into(self._child_failure, 0, 0, b"")
