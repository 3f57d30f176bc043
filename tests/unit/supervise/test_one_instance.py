"""One supervisor per project folder."""

import os

import pytest

from celeriac.control.fleet.processes import LOCK, STATE, ProcessState, SupervisorState, read_supervisor_state
from celeriac.errors import SuperviseError
from celeriac.plan import Plan
from celeriac.supervise.instance import SupervisorLock

STATE_NOW = SupervisorState(
    pid=1,
    since=2.0,
    broker="sqlite:///b",
    processes=(
        ProcessState(name="web-1", kind="worker", pool="web", state="ready", pid=7, restarts=0, since=3.0),
    ),
)


def test_second_supervisor_is_rejected_with_the_pid_of_the_first(tmp_path):
    with SupervisorLock(tmp_path), pytest.raises(SuperviseError) as refused, SupervisorLock(tmp_path):
        pass
    assert refused.value.code == "UP-001"
    assert str(os.getpid()) in refused.value.message


def test_directory_is_free_after_the_first_instance_exits(tmp_path):
    with SupervisorLock(tmp_path):
        pass
    with SupervisorLock(tmp_path):
        pass


def test_stale_lock_file_is_ignored(tmp_path):
    (tmp_path / LOCK).write_text("4194303\n")
    with SupervisorLock(tmp_path):
        assert (tmp_path / LOCK).read_text() == f"{os.getpid()}\n"


def test_state_file_is_readable_only_while_the_supervisor_runs(tmp_path):
    plan = Plan(folder=tmp_path)
    with SupervisorLock(plan.state_folder) as instance:
        instance.write_state_file(STATE_NOW)
        assert read_supervisor_state(plan) == STATE_NOW
    assert read_supervisor_state(plan) is None


def test_state_file_of_a_killed_instance_is_ignored(tmp_path):
    plan = Plan(folder=tmp_path)
    plan.state_folder.mkdir()
    with SupervisorLock(plan.state_folder) as instance:
        instance.write_state_file(STATE_NOW)
        left = (plan.state_folder / STATE).read_bytes()
    (plan.state_folder / STATE).write_bytes(left)
    assert read_supervisor_state(plan) is None


def test_a_folder_that_cannot_be_made_is_a_clear_error(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(SuperviseError) as refused, SupervisorLock(tmp_path / "file" / "state"):
        pass
    assert refused.value.code == "UP-002"
