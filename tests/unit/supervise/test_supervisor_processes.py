"""The supervisor over real processes: starting, failing, stopping, being killed."""

import json
import os
import re
import signal
import sys
from collections.abc import Callable

import psutil
import pytest

from celeriac.errors import CANNOT_START
from support import waiting
from support.project import Project, Running

SUPERVISE = """\
import asyncio, json, logging, sys
from datetime import timedelta
from pathlib import Path

from celeriac.errors import PlanError
from celeriac.plan import Process
from celeriac.supervise import process
from celeriac.supervise.instance import SupervisorLock
from celeriac.supervise.output import PrefixedOutput, SupervisorLogHandler
from celeriac.supervise.supervisor import ReloadSettings, Supervisor

here = Path.cwd()
process.MAX_RESTART_DELAY, process.KILL_DELAY = timedelta(seconds=0.5), timedelta(seconds=0.5)

def processes():
    text = (here / "processes.json").read_text()
    if text == "broken":
        raise PlanError("PLAN-000", "cannot be read")
    return [
        Process(name=it["name"], kind=it["kind"], argv=(sys.executable, it["script"], it["name"]),
                grace=timedelta(seconds=it["grace"]))
        for it in json.loads(text)
    ]

async def main():
    output = PrefixedOutput(sys.stdout)
    logger = logging.getLogger("celeriac.supervise")
    logger.addHandler(SupervisorLogHandler(output))
    logger.setLevel(logging.INFO)
    reload = ReloadSettings(plan=here / "processes.json", processes=processes) if "--reload" in sys.argv else None
    with SupervisorLock(here / ".celeriac") as instance:
        return await Supervisor(
            processes(), folder=here, instance=instance, output=output, reload=reload
        ).run()

sys.exit(asyncio.run(main()))
"""

#: says ready, then that it stops when asked to
POLITE = """\
import signal, sys, time
from celeriac.supervise.parent_link import start_supervisor_death_watcher, notify_ready

def stop(*_):
    print("stopping", flush=True)
    sys.exit(0)

signal.signal(signal.SIGTERM, stop)
start_supervisor_death_watcher()
notify_ready()
print("working", flush=True)
while True:
    time.sleep(60)
"""

#: ignores every polite signal
STUBBORN = """\
import signal, time
from celeriac.supervise.parent_link import start_supervisor_death_watcher, notify_ready

for number in (signal.SIGTERM, signal.SIGQUIT, signal.SIGINT):
    signal.signal(number, signal.SIG_IGN)
start_supervisor_death_watcher()
notify_ready()
print("working", flush=True)
while True:
    time.sleep(60)
"""

#: says which signals arrive, and exits on SIGQUIT or once the file "done" exists
PATIENT = """\
import os, signal, sys, time
from celeriac.supervise.parent_link import start_supervisor_death_watcher, notify_ready

signal.signal(signal.SIGTERM, lambda *_: print("draining", flush=True))
signal.signal(signal.SIGQUIT, lambda *_: (open("interrupted", "w").close(), sys.exit(0)))
start_supervisor_death_watcher()
notify_ready()
while not os.path.exists("done"):
    time.sleep(0.05)
"""

FAILING = """\
import sys
print("no module named shop", flush=True)
sys.exit(7)
"""

#: starts a child in its own group and one in a session of its own
PARENT = """\
import signal, subprocess, sys, time
from celeriac.supervise.parent_link import start_supervisor_death_watcher, notify_ready

signal.signal(signal.SIGTERM, signal.SIG_IGN)
start_supervisor_death_watcher()
sleeper = [sys.executable, "-c", "import time; time.sleep(600)"]
near = subprocess.Popen(sleeper)
far = subprocess.Popen(sleeper, start_new_session=True)
print("children", near.pid, far.pid, flush=True)
notify_ready()
while True:
    time.sleep(60)
"""

Supervised = Callable[..., Running]


@pytest.fixture
def supervise(project) -> Supervised:
    """Start a supervisor: `supervise([("web-1", "worker", POLITE)], grace=60.0, reload=False)`."""

    def start(wanted: list[tuple[str, str, str]], *, grace: float = 60.0, reload: bool = False) -> Running:
        made: Project = project()
        made.write("supervise.py", SUPERVISE)
        write_processes(made, wanted, grace=grace)
        return made.start(sys.executable, "supervise.py", *(["--reload"] if reload else []))

    return start


def write_processes(made: Project, wanted: list[tuple[str, str, str]], *, grace: float = 60.0) -> None:
    """Write what the supervisor is to run, and its scripts."""
    listed = []
    for name, kind, script in wanted:
        made.write(f"{name}.py", script)
        listed.append({"name": name, "kind": kind, "script": f"{name}.py", "grace": grace})
    replace_processes(made, json.dumps(listed))


def replace_processes(made: Project, text: str) -> None:
    """Replace the list atomically, because the supervisor may read it at any moment."""
    made.write("processes.new", text).replace(made.folder / "processes.json")


FLOW = [("recorder", "recorder", POLITE), ("web-1", "worker", POLITE), ("beat", "beat", POLITE)]


def is_gone(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def state_of(up, name: str) -> dict:
    state = json.loads((up.project.folder / ".celeriac" / "up.json").read_text())
    return next(it for it in state["processes"] if it["name"] == name)


def wait_until_ready(up: Running, count: int) -> None:
    """Wait until both the log and the state file show that this many processes are ready."""
    up.wait_for_log(f"ready: {count}")
    path = up.project.folder / ".celeriac" / "up.json"
    waiting.eventually(
        lambda: (
            [process["state"] for process in json.loads(path.read_text())["processes"]] == ["ready"] * count
        )
    )


def test_supervisor_is_ready_once_every_process_is(supervise):
    up = supervise(FLOW)
    up.wait_for_log("ready: 3 running")
    for name in ("recorder", "web-1", "beat"):
        # What a process prints comes by another pipe than its word that it is ready.
        up.wait_for_log(f"{name:<8} | working")


def test_a_stop_drains_beat_then_workers_then_the_recorder(supervise):
    up = supervise(FLOW)
    wait_until_ready(up, 3)
    assert up.stop() == 0
    stopping = re.findall(r"^(\S+) +\| stopping$", up.log, re.MULTILINE)
    assert stopping == ["beat", "web-1", "recorder"]
    assert "stopped cleanly" in up.log


def test_the_terminals_ctrl_c_reaches_only_the_supervisor(supervise):
    up = supervise(FLOW)
    wait_until_ready(up, 3)
    up.signal_group(signal.SIGINT)
    assert up.wait() == 0
    assert "KeyboardInterrupt" not in up.log


def test_a_process_that_is_killed_is_started_again(supervise, eventually):
    up = supervise([("web-1", "worker", POLITE)])
    wait_until_ready(up, 1)
    first = state_of(up, "web-1")
    os.kill(first["pid"], signal.SIGKILL)
    again = eventually(
        lambda: (it := state_of(up, "web-1"))["state"] == "ready" and it["pid"] != first["pid"] and it
    )
    assert (again["restarts"], again["death"]) == (1, "killed by SIGKILL")
    assert "web-1 ended unexpectedly, killed by SIGKILL" in up.log
    assert up.stop() == 0


def test_slots_of_a_killed_worker_die_with_it(supervise, eventually):
    up = supervise([("web-1", "worker", PARENT)])
    wait_until_ready(up, 1)
    log = up.wait_for_log("children ")
    near = int(re.search(r"children (\d+)", log)[1])
    os.kill(state_of(up, "web-1")["pid"], signal.SIGKILL)
    eventually(lambda: is_gone(near))


@pytest.mark.slow
def test_repeated_startup_failure_is_reported(supervise):
    up = supervise([("web-1", "worker", FAILING)])
    log = up.wait_for_log("failed 5 times in a row at startup")
    assert "no module named shop" in log
    assert "exit code 7" in log
    assert "web-1 restarts in 500ms" in log
    assert up.stop() == 0, "there was nothing left to kill"


def test_a_process_that_can_never_start_is_not_tried_again(supervise, eventually):
    hopeless = f"import sys\nprint('no such package', flush=True)\nsys.exit({CANNOT_START})\n"
    up = supervise([("web-1", "worker", hopeless), ("recorder", "recorder", POLITE)])
    up.wait_for_log("web-1 cannot start, and is not retried")
    eventually(lambda: state_of(up, "web-1")["state"] == "failed")
    assert up.stop() == 0
    assert up.log.count("no such package") == 1


@pytest.mark.slow
def test_worker_that_exceeds_its_grace_period_is_killed_with_a_nonzero_exit_code(supervise, eventually):
    up = supervise([("web-1", "worker", STUBBORN)], grace=0.3)
    wait_until_ready(up, 1)
    pid = state_of(up, "web-1")["pid"]
    assert up.stop() == 1
    assert "is still running after its grace period of 300ms" in up.log
    assert "is killed" in up.log
    eventually(lambda: is_gone(pid))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_repeated_signal_changes_nothing(supervise, number):
    up = supervise([("web-1", "worker", PATIENT)], grace=3600)
    wait_until_ready(up, 1)
    up.signal(number)
    up.wait_for_log("draining")
    up.signal(number)
    up.project.write("done", "")
    assert up.wait() == 0
    assert "killing" not in up.log


def test_sigquit_makes_workers_interrupt_their_tasks(supervise):
    up = supervise([("web-1", "worker", PATIENT)], grace=3600)
    wait_until_ready(up, 1)
    up.signal(signal.SIGTERM)
    up.wait_for_log("draining")
    up.signal(signal.SIGQUIT)
    assert up.wait() == 1
    assert (up.project.folder / "interrupted").exists()


def test_workers_do_not_wait_for_a_slow_beat_when_there_is_a_deadline(project):
    made = project(environ={"CELERIAC_KILL_TIMEOUT": "10s"})
    made.write("supervise.py", SUPERVISE)
    write_processes(made, [("beat", "beat", STUBBORN), ("web-1", "worker", POLITE)], grace=3600)
    up = made.start(sys.executable, "supervise.py")
    wait_until_ready(up, 2)
    up.signal(signal.SIGTERM)
    up.wait_for_log("| stopping\n")
    assert not is_gone(state_of(up, "beat")["pid"])
    up.signal(signal.SIGINT)
    assert up.wait() == 1


def test_second_ctrl_c_immediately_kills_all_descendants(supervise, eventually):
    up = supervise([("web-1", "worker", STUBBORN), ("web-2", "worker", PARENT)], grace=3600)
    wait_until_ready(up, 2)
    log = up.wait_for_log("children ")
    near, far = (int(it) for it in re.search(r"children (\d+) (\d+)", log).groups())
    up.signal(signal.SIGINT)
    up.wait_for_log("stopping;")
    up.signal(signal.SIGINT)
    assert up.wait() == 1
    eventually(lambda: is_gone(near) and is_gone(far))


@pytest.mark.parametrize("script", [POLITE, STUBBORN])
def test_no_process_outlives_a_killed_supervisor(supervise, eventually, script):
    up = supervise([("web-1", "worker", script), ("recorder", "recorder", script)], grace=0.5)
    wait_until_ready(up, 2)
    pids = [state_of(up, name)["pid"] for name in ("web-1", "recorder")]
    up.signal(signal.SIGKILL)
    up.wait()
    eventually(lambda: all(is_gone(pid) for pid in pids), within=60)


def test_a_state_that_cannot_be_written_stops_nothing(supervise):
    up = supervise([("web-1", "worker", POLITE)])
    wait_until_ready(up, 1)
    state = up.project.folder / ".celeriac" / "up.json"
    worker = state_of(up, "web-1")["pid"]
    # Before the kill, which makes `up` write: a folder in its place is what cannot be written over.
    state.unlink()
    state.mkdir()
    os.kill(worker, signal.SIGKILL)
    up.wait_for_log("the state for `celeriac status` cannot be written")
    state.rmdir()
    assert up.stop() == 0


def test_unterminated_last_line_is_shown(supervise):
    up = supervise([("web-1", "worker", "import sys; sys.stdout.write('last words'); sys.exit(3)")])
    up.wait_for_log("exit code 3")
    up.wait_for_log("web-1 | last words\n")


def test_a_line_without_end_does_not_fill_the_memory(supervise):
    script = "import sys\nfor _ in range(3):\n    sys.stdout.write('x' * 1_000_000)\nsys.exit(3)"
    up = supervise([("web-1", "worker", script)])
    up.wait_for_log("exit code 3")
    assert max(map(len, up.log.splitlines())) < 2_000_000


def test_code_edit_restarts_only_the_workers(supervise, eventually):
    up = supervise(FLOW, reload=True)
    wait_until_ready(up, 3)
    before = {name: state_of(up, name)["pid"] for name in ("web-1", "recorder", "beat")}

    up.project.write("shop_tasks.py", "# edited\n")
    up.wait_for_log("code changed, restarting")
    eventually(lambda: up.log.count("ready: 3") >= 2 and state_of(up, "web-1")["state"] == "ready")
    after = {name: state_of(up, name)["pid"] for name in before}
    assert after["web-1"] != before["web-1"]
    assert (after["recorder"], after["beat"]) == (before["recorder"], before["beat"])


def test_broken_code_is_restarted_after_the_next_edit(supervise):
    up = supervise([("web-1", "worker", FAILING)], reload=True)
    up.wait_for_log("web-1 restarts after the next edit")

    up.project.write("web-1.py", POLITE)
    wait_until_ready(up, 1)
    assert up.log.count("no module named shop") == 1, "it was not tried in between"
    assert up.stop() == 0


def test_edited_plan_is_applied_and_a_broken_one_is_ignored(supervise):
    up = supervise([("web-1", "worker", POLITE)], reload=True)
    wait_until_ready(up, 1)

    write_processes(up.project, [("web-1", "worker", POLITE), ("web-2", "worker", POLITE)])
    wait_until_ready(up, 2)
    replace_processes(up.project, "broken")
    up.wait_for_log("PLAN-000 cannot be read")
    assert [state_of(up, name)["state"] for name in ("web-1", "web-2")] == ["ready", "ready"]
    assert up.stop() == 0
    assert re.findall(r"^web-2 +\| stopping$", up.log, re.MULTILINE)
