"""Stops a task whose permit cannot be renewed, before another worker may get that permit.

The task is terminated like one that a cold shutdown cancels, so its `finally` blocks run, and is killed if it ignores
that. It then returns to its queue, without spending a retry or counting as a crash.
"""

from __future__ import annotations

import os
import signal
import threading
from contextlib import suppress
from typing import Any

from billiard.common import TERM_SIGNAL
from celery import bootsteps
from celery.concurrency import prefork
from celery.worker import state

from celeriac.compat.worker import snapshot_request_set
from celeriac.events import emit
from celeriac.flow.held_permits import HeldPermit
from celeriac.flow.leases import validity_s
from celeriac.runtime import flow_of
from celeriac.system.loops import BackgroundLoop
from celeriac.tasks.coroutines import is_async_function

#: As shares of a permit's validity: how much is left when the task is terminated, how long the task has to end before
#: it is killed, and the interval between checks. With 30 s, those are 5 s, 3 s and 0.25 s.
_TERMINATE_AT, _KILL_AFTER, _CHECK_EVERY = 1 / 6, 1 / 10, 1 / 120


class PermitKeeper(bootsteps.StartStopStep):
    """The worker bootstep that renews the permits of the pool, and stops the tasks that are about to lose theirs."""

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        self._worker = worker
        flow = flow_of(worker.app)
        self.enabled = flow is not None
        if flow is None:
            return
        self._leases = flow.leases
        self._leases.share_with_children()
        #: For each permit whose task has been terminated, its request and the number of checks since then.
        self._stopping: dict[HeldPermit, tuple[Any, int]] = {}
        # It is not the thread that renews, which may be waiting for the store.
        self._loop = BackgroundLoop("lost-permits", self._check_permits, validity_s() * _CHECK_EVERY)

    def start(self, worker: Any) -> None:
        """Start both loops. They run until the process exits, because a stopping worker still has running tasks."""
        self._leases.start()
        self._loop.start()

    def _check_permits(self) -> None:
        stopping = {}
        for held, left_s in self._leases.seconds_left().items():
            if held in self._stopping:
                request, checks = self._stopping[held]
                stopping[held] = request, checks + 1
                if checks + 1 == round(_KILL_AFTER / _CHECK_EVERY):
                    self._kill(held, request)
            elif left_s is None or left_s <= validity_s() * _TERMINATE_AT:
                request = _request_holding(held)
                if self._should_stop(held, request):
                    stopping[held] = request, 0
                    self._terminate(held, request)
        self._stopping = stopping

    def _should_stop(self, held: HeldPermit, request: Any) -> bool:
        if request is None:
            # It has been revoked or cancelled, and is still running.
            return held.pid != os.getpid()
        policy = getattr(request.task, "policy", None)
        if policy is not None and policy.on_permit_loss == "continue":
            return False
        pool = self._worker.pool
        if isinstance(pool, prefork.TaskPool):
            return True
        module = type(pool).__module__
        return module.endswith(".gevent") or (".asyncio." in module and is_async_function(request.task.run))

    def _terminate(self, held: HeldPermit, request: Any) -> None:
        if request is None or not request.interrupt("permit-lost"):
            return
        self._worker.pool.terminate_job(request.worker_pid, TERM_SIGNAL)
        emit("flow", "limit.stopped", task=request.name, task_id=request.id, limit=held.permit.limit)
        # The broker may be unreachable too.
        threading.Thread(target=request.finish_interrupted, name="celeriac-requeue", daemon=True).start()

    def _kill(self, held: HeldPermit, request: Any) -> None:
        if request is not None:
            self._worker.pool.terminate_job(request.worker_pid, signal.SIGKILL)
        else:
            with suppress(ProcessLookupError):
                os.kill(held.pid, signal.SIGKILL)


def _request_holding(held: HeldPermit) -> Any:
    """Return the request of the task that holds a permit. In a pool process, it may have called that task inline."""
    is_in_child = held.pid != os.getpid()
    for request in snapshot_request_set(state.active_requests):
        if request.worker_pid == held.pid if is_in_child else request.id == held.task_id:
            return request
    return None
