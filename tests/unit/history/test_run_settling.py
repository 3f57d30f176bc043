"""The history takes the end of a run from its result if the final event was lost."""

import time
from contextlib import closing

from celeriac import create_app
from celeriac.history import settling
from celeriac.history.settling import RunSettler
from celeriac.plan import Plan, Queue, Records
from celeriac.records import Run, RunEvent, RunStore


def test_only_a_result_from_after_the_start_ends_a_run(tmp_path, monkeypatch):
    monkeypatch.setattr(settling, "_QUIET_S", 0.0)
    monkeypatch.setattr(settling, "_PAGE", 2)
    app = create_app(Plan(folder=tmp_path, queues={"default": Queue()}, records=Records()))
    app.backend.mark_as_failure("replayed", ValueError())
    ids = ["done", "failed", "unfinished", "replayed"]
    with closing(RunStore("sqlite:///records.db", tmp_path)) as runs:
        started = (RunEvent(time.time(), "running", "w@h", 1),)
        runs.store_runs(Run(task_id=task_id, history=started) for task_id in ids)
        app.backend.mark_as_done("done", 1)
        app.backend.mark_as_failure("failed", ValueError())
        settler = RunSettler(app, runs)
        for _ in ids:
            settler.settle_page()
        assert runs.recorded_states(ids) == {
            "done": "succeeded",
            "failed": "failed",
            "unfinished": "running",
            "replayed": "running",
        }
