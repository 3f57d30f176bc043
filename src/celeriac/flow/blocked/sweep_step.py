"""Runs the sweeper in every worker."""

import time
from contextlib import suppress
from typing import override

from celery import bootsteps

from celeriac.coordination.permits import RESEND_AFTER
from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.flow import flow_of
from celeriac.flow.activity import WorkerActivity
from celeriac.flow.control import get_flow_control
from celeriac.protocols import Worker
from celeriac.system.loops import BackgroundLoop

_INTERVAL_S = 1.0
_MIN_INTERVAL_S = 0.1
#: A queue is first due this long after a task is parked, so a worker that asks this often learns of it in time.
_IDLE_INTERVAL_S = RESEND_AFTER.total_seconds()


class SweepStep(bootsteps.StartStopStep):
    """Sweeps the permit queues in the background for as long as the worker runs."""

    def __init__(self, worker: Worker, **options: object) -> None:
        super().__init__(worker, **options)  # type: ignore[no-untyped-call]
        self._app = worker.app
        self._interval_s = _INTERVAL_S
        self._idle_interval_s = _IDLE_INTERVAL_S
        self._activity = WorkerActivity()
        self._ask_at = 0.0
        self._loop = BackgroundLoop(
            "limits",
            self._sweep,
            _INTERVAL_S,
            first_delay_s=_MIN_INTERVAL_S,
            on_error=lambda error: emit("flow", "flow.sweep_failed", error=str(error)),
        )

    @override
    def start(self, worker: Worker) -> None:
        """Start sweeping."""
        flow = flow_of(self._app)
        if flow is None:
            return
        if (wait := flow.batches.shortest_batch_wait()) is not None:
            self._idle_interval_s = max(min(wait.total_seconds(), _IDLE_INTERVAL_S), _MIN_INTERVAL_S)
            self._interval_s = min(self._idle_interval_s, _INTERVAL_S)
        if flow.context.store_may_be_unreachable_for_workers:
            # Senders on this machine can use the store as soon as the worker reports that it is ready.
            with suppress(CeleriacError):
                if flow.sweeper.may_have_blocked_tasks():
                    flow.sweeper.announce_own_limits_and_read_others()
        self._loop.run_on_demand(self._is_due, self._interval_s)

    def _is_due(self) -> bool:
        # A task may have parked itself with a short timeout.
        return self._activity.has_run_tasks() or time.monotonic() >= self._ask_at

    def _sweep(self) -> float:
        self._ask_at = 0.0
        due_in_s = get_flow_control(self._app).sweeper.sweep_if_due()
        if due_in_s is None:
            return 0.0
        self._ask_at = time.monotonic() + min(due_in_s, self._idle_interval_s)
        return self._interval_s

    @override
    def stop(self, worker: Worker) -> None:
        """Stop sweeping."""
        self._loop.stop()
