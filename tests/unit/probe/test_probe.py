"""The probe: what it makes of heartbeat files, and how quickly."""

import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from celeriac_probe import heartbeats
from celeriac_probe.probe import HEALTHY, UNHEALTHY, check_workers, run

PROGRAM = str(Path(sys.executable).with_name("celeriac"))

HOLDER = """
import fcntl, os, sys, time
from celeriac_probe import heartbeats
path, phase, beat_ago, excused = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])
now = time.monotonic()
fd = os.open(path, os.O_RDWR | os.O_CREAT)
fcntl.lockf(fd, fcntl.LOCK_EX)
record = (phase, 4, 1, now - 60, now - beat_ago, now + excused if excused else 0)
os.pwrite(fd, heartbeats.encode_heartbeat(os.getpid(), *record), 0)
print("beats", flush=True)
sys.stdin.read()
"""


class Worker:
    """A process that holds a heartbeat file, as a worker does."""

    def __init__(self, folder: Path, name: str, phase: int, beat_ago: float, excused: float) -> None:
        workers = folder / ".celeriac" / "workers"
        workers.mkdir(parents=True, exist_ok=True)
        path = workers / heartbeats.file_name(name)
        self.process = subprocess.Popen(
            [sys.executable, "-c", HOLDER, str(path), str(phase), str(beat_ago), str(excused)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == b"beats\n"


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Callable[..., Worker]]:
    """Make a worker: `worker("web-1@host", phase=…, beat_ago=…, excused=…)`."""
    made: list[Worker] = []

    def make(
        name: str = "web-1@host",
        *,
        phase: int = heartbeats.RUNNING,
        beat_ago: float = 0.5,
        excused: float = 0.0,
    ) -> Worker:
        made.append(Worker(tmp_path, name, phase, beat_ago, excused))
        return made[-1]

    yield make
    for each in made:
        each.process.kill()
        each.process.wait()


def judged(folder: Path, name: str | None = None, stale_s: float = 10.0) -> tuple[int, str]:
    return check_workers(str(folder), name, stale_s)


def test_worker_with_a_recent_heartbeat_is_healthy(worker: Callable[..., Worker], tmp_path: Path) -> None:
    worker()
    code, line = judged(tmp_path)
    assert code == HEALTHY
    assert re.match(r"healthy: web-1@host, 1 of 4 slots busy, last heartbeat \d", line)


def test_worker_with_a_stale_heartbeat_is_hung(worker: Callable[..., Worker], tmp_path: Path) -> None:
    worker(beat_ago=11.0)
    code, line = judged(tmp_path)
    assert code == UNHEALTHY
    assert re.fullmatch(r"unhealthy: web-1@host is hung: no heartbeat for [1-3]\d s", line)
    assert judged(tmp_path, stale_s=300.0)[0] == HEALTHY


def test_a_worker_that_was_killed_is_gone(worker: Callable[..., Worker], tmp_path: Path) -> None:
    it = worker()
    it.process.kill()
    it.process.wait()
    code, line = judged(tmp_path)
    assert code == UNHEALTHY
    assert f"gone: its process {it.process.pid} exited unexpectedly" in line


def test_frozen_worker_is_detected_immediately_even_during_a_blocking_task(
    worker: Callable[..., Worker], tmp_path: Path, eventually: Callable[..., object]
) -> None:
    it = worker(excused=3600.0)
    assert judged(tmp_path)[0] == HEALTHY
    it.process.send_signal(signal.SIGSTOP)
    eventually(lambda: "stopped by a signal" in judged(tmp_path)[1])
    it.process.send_signal(signal.SIGCONT)
    eventually(lambda: judged(tmp_path)[0] == HEALTHY)


def test_blocking_task_is_not_a_hang_until_its_time_limit(
    worker: Callable[..., Worker], tmp_path: Path
) -> None:
    worker(beat_ago=60.0, excused=600.0)
    code, line = judged(tmp_path)
    assert code == HEALTHY
    assert re.fullmatch(r"healthy: web-1@host, running a task in its event loop for [6-8]\d s", line)
    worker("late-1@host", beat_ago=60.0, excused=-1.0)
    assert judged(tmp_path, "late-1")[0] == UNHEALTHY


@pytest.mark.parametrize("phase", [heartbeats.STARTING, heartbeats.CONNECTING, heartbeats.STOPPING])
def test_a_worker_that_waits_for_others_is_alive(
    worker: Callable[..., Worker], tmp_path: Path, phase: int
) -> None:
    worker(phase=phase, beat_ago=60.0)
    code, line = judged(tmp_path)
    assert code == HEALTHY
    assert re.fullmatch(rf"healthy: web-1@host, {heartbeats.PHASES[phase]} for [6-8]\d s", line)


def test_worker_is_selected_by_its_short_or_full_name(worker: Callable[..., Worker], tmp_path: Path) -> None:
    worker()
    worker("web-2@host", beat_ago=99.0)
    assert judged(tmp_path, "web-1")[0] == HEALTHY
    assert judged(tmp_path, "web-2@host")[0] == UNHEALTHY
    assert judged(tmp_path)[0] == UNHEALTHY
    assert judged(tmp_path, "web") == (
        UNHEALTHY,
        f"unhealthy: worker web has no heartbeat file in {tmp_path}/.celeriac/workers",
    )


def test_no_worker_at_all_is_unhealthy(tmp_path: Path) -> None:
    code, line = judged(tmp_path)
    assert code == UNHEALTHY
    assert line.startswith("unhealthy: no worker has a heartbeat file in")


@pytest.mark.parametrize("content", [b"", b"x" * 56, b"CELPULS1", bytes(range(100, 156))])
def test_invalid_heartbeat_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    folder = tmp_path / ".celeriac" / "workers"
    folder.mkdir(parents=True)
    (folder / "web-1.pulse").write_bytes(content)
    assert heartbeats.read_all(str(folder)) == []


def test_concurrent_probes_agree_that_a_worker_is_dead(worker: Callable[..., Worker], tmp_path: Path) -> None:
    it = worker()
    it.process.kill()
    it.process.wait()
    command = [sys.executable, "-m", "celeriac_probe", "--folder", str(tmp_path)]
    both = [subprocess.Popen(command, stdout=subprocess.PIPE) for _ in range(4)]
    assert [each.wait(60) for each in both] == [UNHEALTHY] * 4


@pytest.mark.parametrize("arguments", [["--nonsense"], ["--stale", "soon"], ["--worker"]])
def test_invalid_arguments_exit_with_code_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == 2
    assert "fix:" in capsys.readouterr().err


@pytest.mark.full
def test_probe_adds_under_50_ms_to_the_start_of_python(
    worker: Callable[..., Worker], tmp_path: Path, time_budget
) -> None:
    worker(excused=600.0)

    def fastest(*command: str) -> float:
        times = []
        for _ in range(7):
            began = time.perf_counter()
            assert subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).returncode == 0
            times.append(time.perf_counter() - began)
        return min(times)

    python = fastest(sys.executable, "-c", "pass")
    probe = fastest(PROGRAM, "probe")
    time_budget(probe - python, 0.050)


def test_probe_imports_neither_celery_nor_kombu(worker: Callable[..., Worker], tmp_path: Path) -> None:
    worker(excused=600.0)
    imported = subprocess.run(
        [sys.executable, "-X", "importtime", PROGRAM, "probe"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    ).stderr
    assert "celeriac_probe.heartbeats" in imported
    assert not any(name in imported for name in ("| celeriac\n", "kombu", "celery", "msgspec", "click"))


@pytest.mark.parametrize(
    ("phase", "expected"),
    [
        (heartbeats.RUNNING, HEALTHY),
        (heartbeats.STARTING, UNHEALTHY),
        (heartbeats.CONNECTING, UNHEALTHY),
        (heartbeats.STOPPING, UNHEALTHY),
    ],
)
def test_worker_that_is_not_consuming_is_live_but_not_ready(tmp_path, worker, phase, expected):
    worker(phase=phase)
    assert check_workers(str(tmp_path), None, 10)[0] == HEALTHY
    code, line = check_workers(str(tmp_path), None, 10, ready=True)
    assert code == expected
    assert (heartbeats.PHASES[phase] in line) or expected == HEALTHY


def test_only_workers_of_this_host_are_checked_in_a_shared_folder(tmp_path, worker):
    worker("web-1@here")
    worker("web-1@there", beat_ago=60)
    assert check_workers(str(tmp_path), None, 10)[0] == UNHEALTHY
    assert check_workers(str(tmp_path), None, 10, host="here")[0] == HEALTHY
    assert check_workers(str(tmp_path), None, 10, host="elsewhere") == (
        UNHEALTHY,
        f"unhealthy: no worker of elsewhere has a heartbeat file in {tmp_path}/.celeriac/workers",
    )
