"""Keeps a deploy from counting as a crash of the tasks that outlast it."""

from __future__ import annotations

import time
from _thread import start_new_thread
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from celery import bootsteps, signals
from celery.worker import state

from celeriac.compat.worker import snapshot_request_set
from celeriac.events import emit
from celeriac.executors.cold_shutdown import send_sigquit_after
from celeriac.executors.executor_choice import executor_of_pool_class
from celeriac.executors.interruptible import can_interrupt
from celeriac.executors.time_limits import longest_time_limit_in_app
from celeriac.plan import Plan
from celeriac.plan.time_limits import stop_timeout
from celeriac.publish.rescue import forward_rescued, wait_for_rescued
from celeriac.units import format_duration
from celeriac.worker.run_log import run_log_of

_POLL_S = 0.25
#: By worker. One that Celery's own command has started has none, and waits for its tasks as it does in Celery.
_STOP_TIMEOUTS: WeakKeyDictionary[Any, timedelta] = WeakKeyDictionary()


class StopWatch(bootsteps.Step):
    """The worker bootstep that watches a warm shutdown.

    It removes the run ids of the running tasks at once, because a supervisor may kill the worker at any time. If the
    worker has a stop timeout, it then starts a cold shutdown, which stops and requeues the remaining tasks. Until
    then, it also waits for the broker to accept the messages that it has had to spool. The next worker sends the rest.
    """

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        self._worker = worker
        self._is_watching = self._has_ended = False
        self._created_at = time.time()
        self._stopping_since: float | None = None
        signals.worker_ready.connect(self._on_ready)
        signals.worker_shutting_down.connect(self._on_shutting_down)
        signals.worker_shutdown.connect(self._on_shutdown)

    def _on_ready(self, **_: Any) -> None:
        forward_rescued(self._worker.app)

    def _on_shutting_down(self, how: str, **_: Any) -> None:
        if how == "Warm" and not self._is_watching:
            self._is_watching, self._stopping_since = True, time.monotonic()
            # This runs in a signal handler, in which gevent forbids `Thread.start`.
            start_new_thread(self._watch, (time.monotonic(),))

    def _on_shutdown(self, sender: Any = None, **_: Any) -> None:
        self._has_ended = True
        if sender is self._worker:
            timeout = _STOP_TIMEOUTS.get(self._worker, timedelta.max)
            ends_at = (self._stopping_since or time.monotonic()) + timeout.total_seconds()
            wait_for_rescued(
                sender.app,
                self._created_at,
                lambda: state.should_terminate is None and time.monotonic() < ends_at,
            )

    def _watch(self, started_at: float) -> None:
        log, seen = run_log_of(self._worker.app), WeakSet[Any]()
        executor = executor_of_pool_class(type(self._worker.pool))
        timeout = _STOP_TIMEOUTS.get(self._worker)
        while not self._has_ended and state.should_terminate is None:
            running = snapshot_request_set(state.active_requests)
            # A task that cannot be stopped would be requeued, and might then still finish.
            can_stop = running and all(can_interrupt(executor, request.task) for request in running)
            if can_stop and timeout is not None and time.monotonic() - started_at >= timeout.total_seconds():
                emit("worker", "worker.overdue", timeout=format_duration(timeout))
                send_sigquit_after(0)
                return
            for request in running:
                if request not in seen:
                    seen.add(request)
                    log.record_stop(request.message)
            time.sleep(_POLL_S)


def set_stop_timeout(worker: Any, plan: Plan, pool: str) -> None:
    """Give a worker the time that a rendered deployment waits for it, before the five seconds until it is killed."""
    longest = longest_time_limit_in_app(plan, worker.app, pool) or timedelta()
    _STOP_TIMEOUTS[worker] = max(stop_timeout(plan, pool), 2 * longest)
