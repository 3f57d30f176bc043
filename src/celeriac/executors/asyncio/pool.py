"""The Celery pool of the asyncio executor."""

import asyncio
import gc
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from signal import Signals
from typing import Any, override

from billiard.exceptions import SoftTimeLimitExceeded
from celery.concurrency.base import BasePool

from celeriac.executors.asyncio.job import AsyncioPoolJob
from celeriac.executors.asyncio.task_threads import may_have_thread_context
from celeriac.tasks.coroutines import is_async_function
from celeriac.tasks.event_loops import create_stepped_task

#: The maximum number of threads for synchronous tasks.
_MAX_THREADS = 32
#: How often a stopping pool checks whether its tasks have finished.
_DRAIN_POLL_S = 0.02
#: The number of allocations between garbage collections. Python's default is 700 to 2,000.
_GC_THRESHOLD = 20_000


class TaskPool(BasePool):
    """Runs `async def` tasks on one event loop and synchronous tasks in threads, up to `limit` in total."""

    limit: int
    body_can_be_buffer = True
    signal_safe = False
    #: Forbid `result.get()` in tasks, because it would block the loop. Use `celeriac.result_of` instead.
    task_join_will_block = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run_event_loop, name="asyncio-pool", daemon=True)
        # Do not size this by `limit`, which can grow. Threads are only started when needed.
        self._threads = ThreadPoolExecutor(
            _MAX_THREADS, thread_name_prefix="asyncio-pool", initializer=self._set_current_app
        )
        #: Protects `_waiting` and `_running`.
        self._lock = threading.RLock()
        self._waiting: deque[AsyncioPoolJob] = deque()
        self._running: dict[int, AsyncioPoolJob] = {}
        #: Jobs that are being handed to the loop's thread. Only the first one wakes the loop.
        self._starting: deque[AsyncioPoolJob] = deque()
        self._is_woken = False
        #: The worker's time limits, for tasks that have none of their own.
        self._time_limits = {name: self.options.get(name) for name in ("soft_timeout", "timeout")}
        #: Set by the worker's `Shutdown`.
        self.while_stopping: Callable[[], None] = lambda: None

    @override
    def on_start(self) -> None:
        """Start the loop's thread."""
        _raise_gc_threshold()
        self._thread.start()

    @override
    def on_stop(self) -> None:
        """Wait for all accepted tasks to finish."""
        if self._thread.is_alive():
            while self._has_jobs():
                time.sleep(_DRAIN_POLL_S)
                self.while_stopping()
            self._threads.shutdown()
            self._stop_event_loop()

    @override
    def on_terminate(self) -> None:
        """Cancel all tasks without recording an outcome, so that their messages are redelivered."""
        if self._thread.is_alive():
            with self._lock:
                self._waiting.clear()
            self._loop.call_soon_threadsafe(self._cancel_all_jobs)
            self._threads.shutdown(wait=False, cancel_futures=True)
            self._stop_event_loop()

    @override
    def on_apply(
        self, target: Callable[..., object], args: Any = None, kwargs: Any = None, **options: Any
    ) -> AsyncioPoolJob:
        """Start a task, or queue it until a slot is free."""
        names = ("callback", "accept_callback", "timeout_callback", "error_callback")
        callbacks = {name: options.get(name) for name in names}
        limits = {name: options.get(name) or default for name, default in self._time_limits.items()}
        job = AsyncioPoolJob(target, args, kwargs, **callbacks, **limits)
        # The tracer's first argument is the task name.
        task = self.app.tasks.get(args[0]) if self.app is not None and args else None
        job.is_coroutine = task is not None and is_async_function(task.run)
        job.needs_own_thread = job.is_coroutine and may_have_thread_context(task)
        with self._lock:
            self._waiting.append(job)
        self._start_queued_jobs()
        return job

    @override
    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        """Terminate a task. SIGUSR1 raises `SoftTimeLimitExceeded` in it, and any other signal cancels it."""
        is_soft = signal == Signals.SIGUSR1
        self._loop.call_soon_threadsafe(self._terminate_job_on_loop, pid, is_soft)

    def grow(self, n: int = 1) -> None:
        """Raise the concurrency limit by `n`."""
        self.limit += n
        self._start_queued_jobs()

    def shrink(self, n: int = 1) -> None:
        """Lower the concurrency limit by `n`, without affecting running tasks."""
        self.limit = max(self.limit - n, 1)

    def _start_queued_jobs(self) -> None:
        """Start queued jobs while slots are free. Any thread may call this."""
        while (job := self._take_next_job_if_slot_free()) is not None:
            if not job.is_coroutine:
                self._threads.submit(self._run_job_in_thread, job)
            elif threading.get_ident() == self._thread.ident:
                self._start_job_on_loop(job)
            else:
                self._starting.append(job)
                if not self._is_woken:
                    self._is_woken = True
                    self._loop.call_soon_threadsafe(self._launch_jobs_on_loop)

    def _launch_jobs_on_loop(self) -> None:
        self._is_woken = False  # reset this first, so that no wake-up is lost
        while self._starting:
            self._start_job_on_loop(self._starting.popleft())

    def _take_next_job_if_slot_free(self) -> AsyncioPoolJob | None:
        with self._lock:
            if not self._waiting or len(self._running) >= self.limit:
                return None
            job = self._waiting.popleft()
            self._running[job.number] = job
            return job

    def _start_job_on_loop(self, job: AsyncioPoolJob) -> None:
        if job.needs_own_thread and self._loop.get_task_factory() is None:
            self._loop.set_task_factory(create_stepped_task)
            # Debug mode rejects calls from other threads, even while the loop's own thread is waiting for them.
            self._loop.set_debug(False)
        task = self._loop.create_task(job.run())
        task.add_done_callback(
            lambda done: self._on_job_done(job, None if done.cancelled() else done.exception(), done)
        )

    def _run_job_in_thread(self, job: AsyncioPoolJob) -> None:
        failure: BaseException | None = None
        try:
            _run_job_synchronously(job)
        except BaseException as error:
            failure = error
        finally:
            self._on_job_done(job, failure)

    def _on_job_done(
        self, job: AsyncioPoolJob, failure: BaseException | None, task: asyncio.Task[None] | None = None
    ) -> None:
        with self._lock:
            del self._running[job.number]
        if failure is not None:
            error_context = {"message": "a callback of the worker failed", "exception": failure}
            self._loop.call_exception_handler(
                {**error_context, "future": task} if task is not None else error_context
            )
        self._start_queued_jobs()

    def _terminate_job_on_loop(self, number: int, is_soft: bool) -> None:
        job = self._running.get(number)
        if job is None:
            return
        if is_soft:
            job.raise_in_coroutine(SoftTimeLimitExceeded())
        else:
            job.cancel_with_time_for_cleanup()

    def _cancel_all_jobs(self) -> None:
        with self._lock:
            running = list(self._running.values())
        for job in running:
            job.cancel_until_finished()

    def _has_jobs(self) -> bool:
        with self._lock:
            return bool(self._running or self._waiting)

    def _set_current_app(self) -> None:
        """Make the worker's app the current one of this thread, as Celery does in pool processes."""
        # Celery looks tasks up in the current app, and the process may have created another app since.
        if self.app is not None:
            self.app.set_current()

    def _run_event_loop(self) -> None:
        self._set_current_app()
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            self._loop.close()

    def _stop_event_loop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        if threading.current_thread() is not self._thread:
            self._thread.join(5)

    @property
    @override
    def info(self) -> dict[str, object]:
        return {**super().info, "running": len(self._running), "waiting": len(self._waiting)}


def _raise_gc_threshold() -> None:
    """Run the garbage collector less often. With 500 running tasks, it would take a tenth of the worker's time."""
    first, *others = gc.get_threshold()
    if 0 < first < _GC_THRESHOLD:
        gc.freeze()
        gc.set_threshold(_GC_THRESHOLD, *others)


def _run_job_synchronously(job: AsyncioPoolJob) -> None:
    job.report_started()
    try:
        outcome = job.call_tracer_in_current_thread()
    except BaseException as error:
        job.report_tracer_error(error)
    else:
        job.report_result(outcome)
