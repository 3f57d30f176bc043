"""The rules of this host: heartbeat files, the supervisor's own file, disks, memory."""

import fcntl
import os
import re
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from celeriac.control.fleet.processes import LOCK, STATE, ProcessState, SupervisorState
from celeriac.doctor.readings.host import find_beat_processes
from celeriac.doctor.readings.snapshot import SystemSnapshot
from celeriac.doctor.rules import broker
from celeriac.doctor.rules.plan import check_plan_changed_since_start
from celeriac.flow.waits.waiting import TELL_TASK
from celeriac.observe.heartbeat import HeartbeatFile, heartbeats_folder
from celeriac.observe.vitals import LongRun, MemoryGrowth
from celeriac.plan import Pool, Queue, Resources
from celeriac.runtime import System
from celeriac_probe import heartbeats
from support.waiting import eventually

ONE = {"queues": {"default": Queue()}, "pools": {"web": Pool(queues=("default",))}}


@pytest.fixture
def beating(tmp_path):
    """The heartbeat file of a worker "web-1", which is this process."""
    file = HeartbeatFile(tmp_path / ".celeriac" / "workers", "web-1@host")
    file.phase = heartbeats.RUNNING
    file.write_heartbeat()
    yield file
    file.remove()


@pytest.fixture
def supervised(tmp_path):
    """Write what a supervisor runs, and hold its lock."""
    folder = tmp_path / ".celeriac"
    folder.mkdir(exist_ok=True)
    with (folder / LOCK).open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)

        def write(*processes):
            up = SupervisorState(
                pid=os.getpid(), since=time.time() - 60, broker="sqlite", processes=processes
            )
            (folder / STATE).write_bytes(msgspec.json.encode(up))

        yield write


def process(name, kind, state, restarts=0, pool=None):
    return ProcessState(
        name=name, kind=kind, pool=pool, state=state, pid=1, restarts=restarts, since=time.time() - 50
    )


def test_pool_processes_and_other_apps_are_not_counted_as_beats(system, monkeypatch, tmp_path):
    def listed(pid, parent, command):
        return SimpleNamespace(pid=pid, ppid=lambda: parent, cmdline=command.split, cwd=lambda: tmp_path)

    processes = [
        listed(10, 1, "celery -A shop worker -B"),
        listed(11, 10, "celery -A shop worker -B"),
        listed(20, 1, "celery --app=billing.celery beat"),
    ]
    monkeypatch.setattr("psutil.process_iter", lambda: processes)
    assert [beat.pid for beat in find_beat_processes(system(app="shop.celery:app").plan)] == [10]


def test_beat_in_the_root_of_a_project_is_found_for_a_plan_in_src(system, monkeypatch, tmp_path):
    def listed(pid, command, folder):
        return SimpleNamespace(pid=pid, ppid=lambda: 1, cmdline=command.split, cwd=lambda: folder)

    processes = [
        listed(10, "celery -A shop.worker beat", tmp_path),
        listed(20, "celery -A billing beat", tmp_path),
        listed(30, "celery beat", tmp_path),
        listed(40, "celery -A shop.worker beat", tmp_path.parent),
    ]
    monkeypatch.setattr("psutil.process_iter", lambda: processes)
    plan = system(app="shop.worker", folder=tmp_path / "src").plan
    assert [beat.pid for beat in find_beat_processes(plan)] == [10]


@pytest.mark.parametrize(("known", "level"), [({TELL_TASK: ""}, "advice"), ({}, "trouble")])
def test_worker_with_other_code_is_trouble_only_if_it_discards_calls(system, monkeypatch, known, level):
    shop = system(**ONE)

    @shop.app.task(name="shop.new", shared=False)
    def new():
        pass

    registered = {"web-1@host": known}
    monkeypatch.setattr("celeriac.doctor.readings.servers.registered_tasks_by_worker", lambda *_: registered)
    assert [each.level for each in shop.found("worker-outdated")] == [level]


def test_hung_worker_is_reported(system, beating):
    shop = system(**ONE)
    assert shop.found("worker-hung") == []
    now = time.monotonic()
    record = heartbeats.encode_heartbeat(os.getpid(), heartbeats.RUNNING, 4, 1, now - 60, now - 30, 0.0)
    os.pwrite(beating._descriptor, record, 0)
    (found,) = shop.found("worker-hung")
    assert (found.level, found.at, found.facts["process"]) == ("trouble", "worker web-1@host", os.getpid())
    assert re.search(r"no heartbeat for [3-5]\d s", found.message)


def test_unconsumed_queue_names_the_worker_that_is_draining(system, beating):
    shop = system(**ONE)
    shop.send("shop.add", "default")
    assert "draining" not in shop.found("queue-unread")[0].message
    beating.phase = heartbeats.STOPPING
    beating.write_heartbeat()
    assert "web-1@host is draining" in shop.found("queue-unread")[0].message


@pytest.mark.parametrize(("running_s", "actions"), [(5.0, ["recycle-worker"]), (300.0, [])])
def test_leaking_worker_is_not_drained_while_a_task_hangs(system, beating, running_s, actions):
    beating.vitals = msgspec.json.encode(
        {
            "at": time.time(),
            "running": [LongRun(task_id="a", task="shop.add", running_s=running_s)],
            "leak": MemoryGrowth(pid=1, from_bytes=2**26, to_bytes=2**30, over_s=600.0),
        }
    )
    beating.write_heartbeat()
    (found,) = system(**ONE).found("memory-growing")
    assert [remedy.action for remedy in found.remedies] == actions


def test_a_plan_written_after_its_worker_started_is_advice(system, beating, tmp_path):
    source = tmp_path / "celeriac.toml"
    source.write_text("")
    shop = system(**ONE, source=source)
    os.utime(source, (time.time() - 60, time.time() - 60))
    assert shop.found("plan-newer") == []
    os.utime(source, (time.time() + 5, time.time() + 5))
    (found,) = shop.found("plan-newer")
    assert (found.level, found.facts["started before"]) == ("advice", "web-1")


def test_crash_loop_is_reported_but_a_recovered_process_is_not(system, supervised):
    shop = system(**ONE)
    supervised(
        process("web-1", "worker", "ready", restarts=3, pool="web"),
        process("recorder", "recorder", "waiting"),
    )
    assert shop.found("process-fails") == []
    supervised(process("flower", "flower", "waiting", restarts=2))
    (found,) = shop.found("process-fails")
    assert (found.level, found.at) == ("trouble", "process flower")
    assert "restarted 2 times" in found.message
    supervised(process("web-1", "worker", "failed", pool="web"))
    (found,) = shop.found("process-fails")
    assert "cannot start" in found.message


def test_unwritable_state_directory_is_reported(system, tmp_path):
    shop = system(**ONE)
    assert shop.found("disk") == []
    (tmp_path / ".celeriac").write_text("a file in its place")
    (found,) = shop.found("disk")
    assert found.level == "trouble"
    assert "is no folder" in found.message
    assert "broker" in found.facts["holds"]


def test_read_only_project_is_healthy_if_its_stores_are_elsewhere(system, monkeypatch, tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.setattr("celeriac.doctor.readings.host.os.access", lambda path, _: path != project)
    elsewhere = {name: f"sqlite:///{tmp_path}/{name}.db" for name in ("broker", "results", "state")}
    assert system(**ONE, folder=project, **elsewhere).found("disk") == []
    (found,) = system(**ONE, folder=project).found("disk")
    assert "symbolic link" in found.fix


def test_low_disk_space_is_reported(system, monkeypatch):
    monkeypatch.setattr(broker, "_MIN_FREE_BYTES", 2**62)
    (found,) = system(**ONE).found("disk")
    assert "free for the broker, results, state" in found.message
    assert found.facts["free_bytes"] > 0


def test_child_near_its_memory_limit_is_reported(system, beating):
    child = subprocess.Popen(["sleep", "600"])
    try:
        wide = system(**(ONE | {"pools": {"web": Pool(queues=("default",), max_memory_per_child=2**40)}}))
        assert wide.found("worker-memory") == []
        tight = system(**(ONE | {"pools": {"web": Pool(queues=("default",), max_memory_per_child=2**19)}}))
        # The child has not touched that much memory until it has finished starting.
        [found] = eventually(
            lambda: [found for found in tight.found("worker-memory") if found.facts["process"] == child.pid]
        )
    finally:
        child.kill()
        child.wait()
    assert found.level == "advice"
    assert found.facts["held_bytes"] >= 0.9 * 2**19


def test_worker_near_its_memory_limit_is_reported(system, beating):
    roomy = system(**(ONE | {"pools": {"web": Pool(queues=("default",), resources=Resources(memory=2**40))}}))
    assert roomy.found("worker-memory") == []
    tight = system(**(ONE | {"pools": {"web": Pool(queues=("default",), resources=Resources(memory=2**20))}}))
    (found,) = tight.found("worker-memory")
    assert found.facts["held_bytes"] > 2**20


def test_the_folder_of_heartbeats_is_the_one_that_workers_write_to(system, tmp_path: Path):
    assert heartbeats_folder(system(**ONE).plan) == tmp_path / ".celeriac" / "workers"


def test_slow_examination_does_not_backdate_a_worker(system, beating, tmp_path):
    source = tmp_path / "celeriac.toml"
    source.write_text("")
    os.utime(source, (time.time() - 60, time.time() - 60))
    snapshot = SystemSnapshot(System(system(**ONE, source=source).plan), within_s=60)
    snapshot.now -= 120
    assert list(check_plan_changed_since_start.judge(snapshot)) == []
