"""Stops a running task whose permit is about to expire, or whose message has gone to another worker.

The task is terminated like one that a cold shutdown cancels, so its `finally` blocks run, and is killed if it ignores
that. Its outcome is `Interrupted`: it stores no result, sends no further step and spends no retry.
"""

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, override, runtime_checkable
from weakref import WeakSet

from billiard.common import TERM_SIGNAL
from celery import bootsteps
from celery.worker import state

from celeriac.events import emit
from celeriac.executors.interruptible import GreenPoolProxy, can_interrupt
from celeriac.flow import flow_of
from celeriac.flow.permits.held_permits import HeldPermit
from celeriac.flow.permits.leases import validity_s
from celeriac.internals.configuration import is_set
from celeriac.internals.worker import snapshot_request_set
from celeriac.plan.executors import executor_of_pool_class
from celeriac.protocols import Worker
from celeriac.system.loops import BackgroundLoop
from celeriac.system.running_tasks import RUNNING
from celeriac.tasks.stages import policy_of
from celeriac.transports.driver import LeaseStatus, channel_extensions_or_default
from celeriac.transports.lease_timing import LeaseTiming
from celeriac.worker.request import TAKEN_OVER, Request
from celeriac.worker.run_ids import Runs
from celeriac.worker.run_log import run_log_of

CANCEL_ON_CONNECTION_LOSS = "worker_cancel_long_running_tasks_on_connection_loss"
#: The interval between checks, as a share of a permit's validity: 0.25 s.
_CHECK_EVERY = 1 / 120
#: The same while no running task has used half of a lease or a permit: 1 s.
_IDLE_CHECK_EVERY = 1 / 30
#: The share that a renewal gets after the main process has stalled, and therefore could not ask for one: 2 s.
_RENEW_AFTER_STALL = 1 / 15
#: How long a task has to end if another worker has its message, and the interval between attempts to kill a task.
_GRACE_S, _KILL_EVERY_S = 3.0, 1.0
#: A pause of the main process that is longer than this may be why its lease has expired.
_BLOCKED_S = 1.0
#: How often to ask a broker without leases whether the tasks of a lost connection have started elsewhere.
_ASK_EVERY_S = 3.0


@runtime_checkable
class ConsumingPool(Protocol):
    """A pool that fetches messages itself, instead of through the worker's consumer."""

    def lease_status(self, request: Request) -> LeaseStatus:
        """Return the status of the lease on a running task's message."""


class _Loss(NamedTuple):
    """A reason to stop a task. `cause` goes into its event, and `why` into the log."""

    request: Request
    cause: str
    why: str
    grace_s: float


class LeaseGuard(bootsteps.StartStopStep):
    """The worker bootstep that renews the pool's permits, and stops the tasks that lose a permit or their message."""

    def __init__(self, worker: Worker, **options: Any) -> None:
        super().__init__(worker, **options)
        self._worker = worker
        flow = flow_of(worker.app)
        self.enabled = flow is not None
        if flow is None:
            return
        self._permits = flow.leases
        self._permits.share_with_children()
        #: When to kill each task that has been terminated.
        self._kill_at: dict[Request, float] = {}
        #: The same for the processes that hold an expiring permit although their task was revoked or cancelled.
        self._abandoned: dict[HeldPermit, float] = {}
        #: When to stop the holder of each expiring permit, unless the permit is renewed first.
        self._stop_at: dict[HeldPermit, float] = {}
        self._checked_at, self._is_near_expiry = time.monotonic(), False
        #: The tasks that another worker had started at the last check, and those for which two checks have agreed.
        self._suspected: WeakSet[Request] = WeakSet()
        self._started_elsewhere: WeakSet[Request] = WeakSet()
        #: The tasks that may have blocked the main process. Their crashes count, or they could be stopped forever.
        self._blocking: WeakSet[Request] = WeakSet()
        #: The tasks whose messages the broker has taken back. Their run ids are removed, because they are alive.
        self._orphaned: WeakSet[Request] = WeakSet()
        # It never waits for a server, unlike the threads that renew.
        self._loop = BackgroundLoop("lost-leases", self._check, validity_s() * _CHECK_EVERY)
        self._asking = BackgroundLoop("redeliveries", self._find_tasks_started_elsewhere, _ASK_EVERY_S)

    @override
    def start(self, worker: Worker) -> None:
        """Start the loops. They run until the process exits, because a stopping worker still has running tasks."""
        app, pool = worker.app, worker.pool
        self._executor = executor_of_pool_class(type(pool))
        self._has_processes = self._executor.has_processes
        self._consuming_pool = pool if isinstance(pool, ConsumingPool) else None
        self._default_action = None
        if is_set(app.conf, CANCEL_ON_CONNECTION_LOSS):
            self._default_action = "stop" if app.conf[CANCEL_ON_CONNECTION_LOSS] else "continue"
        if self._has_processes:
            self._loop.run_on_demand(self._has_work, validity_s() * _IDLE_CHECK_EVERY)
        else:
            self._loop.start()

    def _has_work(self) -> bool:
        return bool(state.active_requests or self._kill_at or self._permits.seconds_left())

    def _check(self) -> float | None:
        if not self._has_processes and time.monotonic() - self._checked_at > _BLOCKED_S:
            self._blocking.update(snapshot_request_set(state.active_requests))
        for loss in (*self._lost_permits(), *self._lost_messages()):
            self._terminate(loss)
        now = time.monotonic()
        for request, kill_at in list(self._kill_at.items()):
            if not RUNNING.is_ignoring_interruption(*self._identify(request)):
                del self._kill_at[request]
            elif now >= kill_at:
                self._kill_at[request] = now + _KILL_EVERY_S
                self._send_signal(request, signal.SIGKILL)
        for held, kill_at in self._abandoned.items():
            if now >= kill_at:
                with suppress(ProcessLookupError):
                    os.kill(held.pid, signal.SIGKILL)
        # Without pool processes, a long pause would look like a task that blocks this thread.
        is_idle = self._has_processes and not (self._is_near_expiry or self._kill_at or self._stop_at)
        return validity_s() * _IDLE_CHECK_EVERY if is_idle else None

    # Deciding.

    def _lost_permits(self) -> Iterator[_Loss]:
        grace_s, abandoned = LeaseTiming(validity_s()).kill_after_s, {}
        for held in self._expiring_permits():
            request = _request_holding(held)
            if request is not None and policy_of(request.task).on_lease_loss != "continue":
                why = f"its permit for {held.permit.limit} cannot be renewed"
                yield _Loss(request, "permit-lost", why, grace_s)
            elif request is None and held.pid != os.getpid():
                abandoned[held] = self._abandoned.get(held, time.monotonic() + grace_s)
        self._abandoned = abandoned

    def _expiring_permits(self) -> list[HeldPermit]:
        left, now = self._permits.seconds_left(), time.monotonic()
        if left:
            self._permits.start()
        margin_s = LeaseTiming(validity_s()).stop_margin_s
        self._is_near_expiry = any((left_s or 0.0) < validity_s() / 2 for left_s in left.values())
        # A task that blocks all greenlets causes a stall itself, and would be stopped in every run.
        has_stalled, self._checked_at = now - self._checked_at > margin_s, now
        stop_at = now + validity_s() * _RENEW_AFTER_STALL if has_stalled else now
        self._stop_at = {
            held: now if left_s is None else self._stop_at.get(held, stop_at)
            for held, left_s in left.items()
            if left_s is None or left_s <= margin_s
        }
        return [held for held, at in self._stop_at.items() if now >= at]

    def _lost_messages(self) -> Iterator[_Loss]:
        for request, status in self._endangered_requests():
            if (status.is_taken or not status.length_s) and request not in self._orphaned:
                self._remove_run_id(request)
            action = policy_of(request.task).on_lease_loss or self._default_action
            if action == "continue":
                continue
            if status.is_taken or request in self._started_elsewhere:
                yield _Loss(request, TAKEN_OVER, "the broker has delivered its message again", _GRACE_S)
            elif action == "stop":
                grace_s = LeaseTiming(status.length_s).kill_after_s or _GRACE_S
                yield _Loss(request, "disconnected", "its worker has lost contact with the broker", grace_s)
            elif not status.length_s:
                self._asking.start()

    def _remove_run_id(self, request: Request) -> None:
        self._orphaned.add(request)
        if request not in self._blocking:
            stop = run_log_of(self._worker.app).record_stop
            threading.Thread(
                target=stop, args=(request.message,), name="celeriac-run-id", daemon=True
            ).start()

    def _endangered_requests(self) -> Iterator[tuple[Request, LeaseStatus]]:
        """Yield the running tasks whose message may soon be delivered again, or has been."""
        for request in snapshot_request_set(state.active_requests):
            if request.acknowledged or not request.task.acks_late:
                continue
            if self._consuming_pool is not None:
                status = self._consuming_pool.lease_status(request)
            else:
                message = request.message
                status = channel_extensions_or_default(message.channel).lease_status(message.delivery_tag)
            self._is_near_expiry |= status.left_s <= max(status.length_s / 2, 2 * _BLOCKED_S)
            if status.left_s <= LeaseTiming(status.length_s).stop_margin_s:
                yield request, status

    def _find_tasks_started_elsewhere(self) -> None:
        log = run_log_of(self._worker.app)
        suspected = WeakSet(
            request
            for request, _ in self._endangered_requests()
            if request not in self._started_elsewhere
            and (Runs.of(request.message) or Runs()).has_later_start(log.read(request.message))
        )
        # A copy also counts as started for the moment until a limit, such as this run's own permit, defers it.
        self._started_elsewhere |= suspected & self._suspected
        self._suspected = suspected

    # Stopping.

    def _terminate(self, loss: _Loss) -> None:
        request = loss.request
        if request.was_cancelled_by_worker or not can_interrupt(self._executor, request.task):
            return
        if not RUNNING.interrupt(*self._identify(request)):
            return  # Its function has returned, and its outcome is being stored.
        request.interrupt(loss.cause, is_suspect=request in self._blocking)
        self._kill_at[request] = time.monotonic() + loss.grace_s
        self._send_signal(request, TERM_SIGNAL)
        emit("tasks", "task.stopped", task=request.name, task_id=request.id, why=loss.why)
        # The broker may be unreachable.
        threading.Thread(target=request.finish_interrupted, name="celeriac-requeue", daemon=True).start()

    def _identify(self, request: Request) -> tuple[int, int | None]:
        return id(request.delivery_info), request.worker_pid if self._has_processes else None

    def _send_signal(self, request: Any, number: int) -> None:
        pool, pid = self._worker.pool, request.worker_pid
        if pool.is_green:
            GreenPoolProxy(pool).terminate_job(pid, number)
        elif self._has_processes and self._consuming_pool is None:
            # After `terminate_job`, prefork would revoke a later task that the process had just started.
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        else:
            pool.terminate_job(pid, number)


def _request_holding(held: HeldPermit) -> Request | None:
    """Return the request of the task that holds a permit. In a pool process, it may have called that task inline."""
    is_in_child = held.pid != os.getpid()
    for request in snapshot_request_set(state.active_requests):
        if request.worker_pid == held.pid if is_in_child else request.id == held.task_id:
            return request
    return None
