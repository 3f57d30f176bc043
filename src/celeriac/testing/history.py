"""The task history of a test that has no recorder process."""

from contextlib import closing, suppress
from typing import Any

from celery import Celery

from celeriac.history.conversion import UnreadableEvent, decode_event_batch, run_from_event
from celeriac.history.task_events import TaskEventDispatcher
from celeriac.records.runs import RunStore
from celeriac.runtime import runtime_of
from celeriac.testing.consumer import HOSTNAME


class RecordingDispatcher(TaskEventDispatcher):
    """Keeps a worker's task events in memory, so that only a test that reads the history pays for its database."""

    def __init__(self, app: Celery) -> None:
        super().__init__(None, HOSTNAME, False, app=app, serializer="json")
        self.enabled = True
        self.producer = _BatchList()
        self._plan = runtime_of(app).plan

    def record(self) -> None:
        """Write the events to the history, as the recorder does."""
        self.flush()
        batches: Any = self.producer
        kept = self._plan.records
        if kept is None or not batches:
            return
        runs = []
        while batches:
            for event in decode_event_batch(batches.pop(0)):
                with suppress(UnreadableEvent):
                    runs.append(run_from_event(event, kept.arguments, logs=kept.logs))
        with closing(RunStore(self._plan.state, self._plan.folder)) as store:
            store.store_runs([run for run in runs if run is not None])

    def _schedule_flush(self, after_s: float) -> None:
        """Start no timer, because `record` flushes."""


class _BatchList(list[bytes]):
    """Stands in for a kombu producer."""

    def publish(self, body: str, **_: object) -> None:
        self.append(body.encode())
