"""Runs the sweeper in every worker."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from celery import Celery, bootsteps

from celeriac.errors import CeleriacError
from celeriac.events import emit
from celeriac.flow.control import get_flow_control
from celeriac.runtime import runtime_of
from celeriac.system.loops import BackgroundLoop

_INTERVAL_S = 1.0
_MIN_INTERVAL_S = 0.1


class SweepStep(bootsteps.StartStopStep):
    """Sweeps the permit queues in the background for as long as the worker runs."""

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)  # type: ignore[no-untyped-call]
        self._app = worker.app
        self._interval_s = _INTERVAL_S
        self._loop = BackgroundLoop(
            "limits",
            lambda: 0.0 if get_flow_control(self._app).sweeper.sweep_due_limits() else self._interval_s,
            _INTERVAL_S,
            first_delay_s=_MIN_INTERVAL_S,
            on_error=lambda error: emit("flow", "flow.sweep_failed", error=str(error)),
        )

    def start(self, worker: Any) -> None:
        """Start sweeping."""
        flow = runtime_of(self._app).gate
        if flow is None:
            return
        if (wait := flow.batches.shortest_batch_wait()) is not None:
            self._interval_s = max(min(wait.total_seconds(), _INTERVAL_S), _MIN_INTERVAL_S)
        if flow.context.store_may_be_unreachable_for_workers:
            # Senders on this machine can use the store as soon as the worker reports that it is ready.
            with suppress(CeleriacError):
                if flow.sweeper.may_have_blocked_tasks():
                    flow.sweeper.announce_own_limits_and_read_others()
        self._loop.start()

    def stop(self, worker: Any) -> None:
        """Stop sweeping."""
        self._loop.stop()


def install_sweeper(app: Celery) -> None:
    """Run the sweeper in every worker of an app."""
    app.steps["worker"].add(SweepStep)
