"""Wrappers for the private API of Celery's prefork pool. To save memory, only prefork workers import this."""

from typing import Any, override

from celery.concurrency.asynpool import AsynPool, _get_job_writer
lazy from billiard.pool import ApplyResult, Pool


class JobTrackingPool(AsynPool):
    """An `AsynPool` that keeps tracking the jobs that it has just sent to child processes."""

    @override
    def flush(self) -> None:
        """Discard the jobs that have not been sent to a child, on shutdown or after a lost connection.

        Celery also discards jobs that a child has received but not yet accepted. Such a task still runs, but is
        never acknowledged, so it would run again on another worker.
        """
        sent = [job for job in tuple(self._cache.values()) if getattr(job, "_write_to", None) is not None]
        for job in sent:
            job._accepted = True
        super().flush()
        for job in sent:
            if not job.ready() and job._write_to._is_alive():
                self._cache[job._job] = job
                self._busy_workers.add(job._write_to.inqW_fd)

    @override
    def join(self) -> None:
        """Send the rest of any job that did not fit into its child's pipe, and wait for the children to exit.

        Celery omits that in a cold shutdown, so the child would read the request to exit as part of the job.
        """
        for job in tuple(self._cache.values()):
            writer = _get_job_writer(job)
            if writer in self._active_writers and not writer.gi_running:
                self._flush_writer(job._write_to, writer)
        super().join()


def accepted_at(job: ApplyResult) -> float | None:
    """Return the monotonic time at which a child accepted a job, or None if none has."""
    time_accepted: float | None = job._time_accepted
    return time_accepted


def running_job_of(pool: Pool, pid: int) -> ApplyResult | None:
    """Return the job that a child of a billiard pool is running, or None."""
    return next(
        (job for job in tuple(pool._cache.values()) if pid in job.worker_pids() and not job.ready()), None
    )


def child_of(pool: Pool, pid: int) -> object:
    """Return the process object of a billiard pool's child, or None."""
    return pool._process_by_pid(pid)[0]


def size_of(pool: Pool) -> int:
    """Return the number of children that a billiard pool is meant to have."""
    return int(pool._processes)


def job_pipe_of(child: Any) -> int:
    """Return the descriptor from which a child of a billiard pool reads its jobs."""
    descriptor: int = child.inq._reader.fileno()
    return descriptor
