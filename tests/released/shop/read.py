"""Read a restored project's results as its application would, first without workers and then while they run."""

import json
import time
from pathlib import Path

import celeriac

TIMEOUT_S = 150

app = celeriac.create_app()
app.loader.import_default_modules()
expected = json.loads(Path("expected.json").read_text())


def check_stored_values():
    for task_id, value in (expected["results"] | expected["chord"]).items():
        result = app.AsyncResult(task_id)
        assert (result.state, result.result) == ("SUCCESS", value), task_id
    for task_id in expected["failed"]:
        result = app.AsyncResult(task_id)
        assert (result.state, type(result.result)) == ("FAILURE", ValueError), task_id
    for task_id, values in expected.get("streams", {}).items():
        assert list(celeriac.read_stream(task_id, timeout=TIMEOUT_S)) == values
    for name, fields in expected.get("schedules", {}).items():
        schedule = celeriac.Operator(app).get_schedule(name)
        stored = {field: getattr(schedule, field) for field in fields}
        assert stored | {"args": list(schedule.args)} == fields
    for task_id, (name, *args) in expected.get("claims", {}).items():
        assert app.tasks[name].delay(*args).id == task_id, f"{name} has lost its unique claim"


def wait_for_results(tasks):
    deadline = time.monotonic() + TIMEOUT_S
    for task_id, task in tasks.items():
        result = app.AsyncResult(task_id)
        while not result.ready():
            assert time.monotonic() < deadline, f"{task} is still {result.state}"
            time.sleep(0.1)
        assert result.result == task["result"], f"{task} has returned {result.result!r}"


def main():
    check_stored_values()
    print("the stored values are complete")
    pending = expected.get("pending", {})
    held = {task_id: task for task_id, task in pending.items() if task["held"]}
    wait_for_results({task_id: task for task_id, task in pending.items() if not task["held"]})
    for task_id in expected["waiting"]:
        app.AsyncResult(task_id).get(TIMEOUT_S)
    for task_id, task in held.items():
        assert not app.AsyncResult(task_id).ready(), f"{task} has not waited"
    print("only the held tasks remain")
    wait_for_results(held)


main()
