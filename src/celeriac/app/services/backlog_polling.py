"""Background polling of the runnable tasks in a pool's queues, for autoscaling."""

import time
from collections.abc import Sequence
from typing import NamedTuple

from celery import Celery

from celeriac.app.pending_stores import PendingTasks
from celeriac.app.pending_stores.demand import zero_counts_of_paused_queues
from celeriac.events import emit
from celeriac.executors.autoscale import QueueSample
from celeriac.pending import PendingCounts
from celeriac.plan import Plan
from celeriac.runtime import System, runtime_of
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.admin import BrokerAdmin, QueueState
from celeriac.transports.registry import open_admin
from celeriac.transports.settings import BrokerSettings

POLL_INTERVAL_S = 1.0
#: An older snapshot is not used for scaling decisions.
STALE_S = 10.0


class QueueSnapshot(NamedTuple):
    """The state of the queues at the monotonic time `at`."""

    at: float
    sights: Sequence[QueueSample]


def max_wait_seconds_by_queue(plan: Plan, queues: Sequence[str]) -> dict[str, float | None]:
    """Return each queue's `max_wait` in seconds, or None if it has none."""
    waits = {name: plan.queues[name].max_wait for name in queues if name in plan.queues}
    return {name: wait.total_seconds() if (wait := waits.get(name)) else None for name in queues}


class QueueBacklogPoller:
    """Polls the broker in a background thread and keeps the latest result.

    Args:
        app: The app whose broker is polled.
        queues: The queue names.
        room: The logger on which outages are reported.
    """

    def __init__(self, app: Celery, queues: Sequence[str], *, room: str = "app") -> None:
        self._app, self._queues = app, tuple(queues)
        self._admin: BrokerAdmin | None = None
        self._pending: PendingTasks | None = None
        self._latest: QueueSnapshot | None = None
        self._loop = BackgroundLoop(
            "queue watcher",
            self._poll_queues,
            POLL_INTERVAL_S,
            first_delay_s=POLL_INTERVAL_S,
            on_error=lambda error: emit(
                room, "scale.blind", error=str(error).strip() or type(error).__name__
            ),
            on_recovery=lambda: emit(room, "scale.sees"),
        )

    def start(self) -> None:
        """Start polling, unless it has already started."""
        self._loop.start()

    def stop(self) -> None:
        """Stop polling."""
        self._loop.stop()

    def latest_snapshot(self) -> QueueSnapshot | None:
        """Return the latest snapshot, or None if there is none from the last `STALE_S` seconds."""
        latest = self._latest
        return latest if latest is not None and time.monotonic() - latest.at <= STALE_S else None

    def _poll_queues(self) -> None:
        plan = runtime_of(self._app).plan
        if self._admin is None:
            self._admin = open_admin(BrokerSettings.from_app(self._app, plan))
        states = {state.name: state for state in self._admin.queues(self._queues)}
        queues = [states.get(name) or QueueState(name=name, ready=0, consumers=0) for name in self._queues]
        # Workers release due work from the other stores, so those only matter for a queue that has no worker.
        other_store_counts = PendingCounts()
        if not all(queue.consumers for queue in queues):
            self._pending = self._pending or PendingTasks(System.loaded(plan, self._app))
            other_store_counts = self._pending.count(["blocked", "staged"], with_broker=False)
        runnable = {
            queue.name: queue.ready
            + queue.due
            + queue.abandoned
            + other_store_counts.runnable_count(queue.name)
            for queue in queues
        }
        runnable = zero_counts_of_paused_queues(plan, runnable)
        samples = [
            QueueSample(
                name=queue.name,
                messages=runnable[queue.name],
                oldest_age_s=queue.oldest_age_s if queue.ready and runnable[queue.name] else None,
                consumers=queue.consumers,
            )
            for queue in queues
        ]
        self._latest = QueueSnapshot(time.monotonic(), samples)
