"""Ends the recorded runs whose final event was lost.

A worker sends its events in batches, after it has acknowledged their tasks. If it is killed in between, those tasks
do not run again, and only the result backend knows that they have ended.
"""

import time

from celery import states
lazy from celery import Celery

from celeriac.payloads.results import reading_summaries
from celeriac.records import Run, RunEvent, RunFilter, RunRecord, RunState
from celeriac.system.deadlines import deadline
from celeriac.units import parse_timestamp
lazy from celeriac.records import RunStore

SETTLE_EVERY_S = 5.0
#: A live worker reports an end within this time.
_QUIET_S = 5.0
_PAGE = 200
_READ_TIMEOUT_S = 2.0
_ENDINGS: dict[str, RunState] = {
    states.SUCCESS: "succeeded",
    states.FAILURE: "failed",
    states.REVOKED: "revoked",
}


class RunSettler:
    """Compares the quiet runs of workers with the result backend, one page at a time."""

    def __init__(self, app: Celery, runs: RunStore) -> None:
        self._app = app
        self._runs = runs
        self._last_seen: RunRecord | None = None

    def settle_page(self) -> None:
        """Record the stored ends of the next page of runs. Errors of either store propagate."""
        wanted = RunFilter(states=("received", "running"), seen_before=time.time() - _QUIET_S)
        page = self._runs.find(wanted, _PAGE, self._last_seen)
        self._last_seen = page[-1] if len(page) == _PAGE else None
        if not page or not self._app.conf.result_backend or not self._app.backend.persistent:
            return
        if ended := [run for record in page if (run := self._read_end(record.run))]:
            self._runs.store_runs(ended)

    def _read_end(self, run: Run) -> Run | None:
        with deadline(_READ_TIMEOUT_S), reading_summaries():
            stored = self._app.backend.get_task_meta(run.task_id, cache=False)
        state = _ENDINGS.get(stored["status"])
        ended_at = parse_timestamp(str(stored.get("date_done") or ""))
        latest = run.history[-1]
        if state is None or ended_at is None:
            return None
        # An older result belongs to an earlier call, or to the failure that is being replayed.
        if not latest.at <= ended_at < time.time() - _QUIET_S:
            return None
        event = RunEvent(ended_at, state, latest.worker, latest.attempt, latest.generation)
        return Run(task_id=run.task_id, history=(event,))
