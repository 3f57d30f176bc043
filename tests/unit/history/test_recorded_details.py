"""Results and logs are stored under the same rules as arguments, and tags under every rule."""

import os
import sys
import time

import pytest

from celeriac.history.conversion import run_from_event
from celeriac.message import TaskMessage, wire
from celeriac.message.description import TaskDescription, describe
from celeriac.observe import usage
from celeriac.records import Tag
from celeriac.records.run import compute_run_outcome
from celeriac.records.runs import _to_column_values

SECRET = "zoe.private"
RULES = [("full", False, True), ("full", True, False), ("redacted", False, False), ("none", False, False)]


@pytest.mark.parametrize(("arguments", "is_encrypted", "is_stored"), RULES)
@pytest.mark.parametrize("field", [{"result": repr(SECRET)}, {"logs": [[5.0, "INFO", f"mail to {SECRET}"]]}])
def test_recorder_stores_text_only_with_full_arguments(arguments, is_encrypted, is_stored, field):
    event = {"type": "task-failed", "uuid": "a", "timestamp": 5.0, "encrypted": is_encrypted, "tags": ["Eu"]}
    run = run_from_event(event | field, arguments)
    assert (SECRET in str(_to_column_values(run, compute_run_outcome(run)))) == is_stored
    assert run.history[0].detail.tags == (Tag("eu"),)


@pytest.mark.parametrize("arguments", ["none", "redacted", "full"])
@pytest.mark.parametrize("logs", [False, True])
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_logs_key_overrides_arguments_but_not_encryption(arguments, logs, is_encrypted):
    event = {"type": "task-succeeded", "uuid": "a", "timestamp": 5.0, "encrypted": is_encrypted}
    run = run_from_event(event | {"logs": [[5.0, "INFO", SECRET]]}, arguments, logs=logs)
    assert (SECRET in str(run)) == (logs and not is_encrypted)


def test_recorder_bounds_and_redacts_a_log_and_counts_what_it_drops():
    lines = [[5.0, "INFO", f"{number} redis://app:hunter2@cache\0"] for number in range(120)]
    event = {"type": "task-succeeded", "uuid": "a", "timestamp": 5.0, "logs_omitted": 7}
    detail = (
        run_from_event(event | {"earlier_logs": lines[:100], "logs": lines[100:]}, "full").history[0].detail
    )
    assert [int(said.split()[0]) for _, _, said in detail.logs] == list(range(20, 120))
    assert detail.logs_omitted == 27
    assert not any("hunter2" in said or "\0" in said for _, _, said in detail.logs)


@pytest.mark.parametrize(
    ("header", "tags"),
    [
        ("Nightly", ("nightly",)),
        (["a", " A ", "", 5, None, "b\0", "\udce4"], ("a",)),
        ({"a": 1}, ()),
        (["x" * 500], ("x" * 100,)),
        (list("abcdefghijkl"), tuple("abcdefghij")),
    ],
)
def test_tags_are_normalized_and_bounded(header, tags):
    assert describe(TaskMessage(headers={wire.TAGS: header, "argsrepr": 5})) == TaskDescription(tags=tags)


def test_cpu_wait_is_read_again_after_a_context_switch(monkeypatch):
    total_wait_s = 1.0
    monkeypatch.setattr(usage, "_thread_cpu_wait_s", lambda: total_wait_s)
    measurements = usage._TaskUsageMeasurements(owns_process=True)
    measurements.start_measuring("a")
    total_wait_s = 3.5
    time.sleep(0.01)
    measurements.stop_measuring("a")
    assert measurements.pop_usage("b") is None
    assert measurements.pop_usage("a")["cpu_wait_s"] == 2.5
    assert measurements.pop_usage("a") is None


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_memory_is_measured_again_after_a_task_has_closed_the_proc_file(monkeypatch):
    monkeypatch.setattr(usage, "_proc_files", {})
    assert usage._read_proc_fields("/proc/self/statm")[0] > 0
    os.close(*usage._proc_files.values())
    assert usage._read_proc_fields("/proc/self/statm")[0] == 0
    assert usage._read_proc_fields("/proc/self/statm")[0] > 0
    os.close(*usage._proc_files.values())
