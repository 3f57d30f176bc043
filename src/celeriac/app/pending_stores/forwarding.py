"""Workers forward the tasks that were left in a fallback broker while the preferred broker was unavailable."""

from contextlib import suppress
from typing import Any, override

from celery import bootsteps
lazy from celery import Celery

from celeriac.app.pending_stores.fallback import InactiveBrokerStore
from celeriac.app.pending_stores.registry import PendingTasks
from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.protocols import Worker
from celeriac.redaction import redacted
from celeriac.system.loops import BackgroundLoop

_INTERVAL_S = 5.0


def move_tasks_from_fallback_brokers(pending: PendingTasks, app: Celery) -> None:
    """Move the tasks of each fallback broker that allows it to the app's broker."""
    for store in pending.stores:
        # A fallback broker does not have to be running. `status` and `doctor` report it.
        with suppress(BrokerUnavailable):
            if isinstance(store, InactiveBrokerStore) and store.can_move_tasks_to_active_broker():
                count = sum(sum(batch.values()) for batch in store.export(app))
                if count:
                    emit("app", "broker.forwarded", count=count, broker=redacted(store.url))


class FallbackTaskForwardingBootstep(bootsteps.StartStopStep):
    """The worker step that calls `move_tasks_from_fallback_brokers` every few seconds."""

    def __init__(self, worker: Worker, **options: Any) -> None:
        super().__init__(worker, **options)
        self._app = worker.app
        self._pending = PendingTasks.of(worker.app)
        self._loop = BackgroundLoop("fallback", self._forward_fallback_tasks, _INTERVAL_S)

    @override
    def start(self, worker: Worker) -> None:
        self._loop.start()

    @override
    def stop(self, worker: Worker) -> None:
        self._loop.stop()

    @override
    def terminate(self, worker: Worker) -> None:
        self._loop.stop()

    def _forward_fallback_tasks(self) -> None:
        try:
            move_tasks_from_fallback_brokers(self._pending, self._app)
        finally:
            # Hold no connection while the pool may fork.
            self._pending.close()
