"""Starts the benchmarked processes and reads their resource usage."""

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

ROOT = Path(__file__).resolve().parents[2]
LOG_NAME = "workers.log"
# Some workers, such as saq's, do not exit on SIGTERM to their parent process.
STOP_TIMEOUT_S = 3.0
START_TIMEOUT_S = 60.0
# Workers count as idle when they use less than this share of a core for one interval.
IDLE_SHARE, IDLE_INTERVAL_S, IDLE_TIMEOUT_S = 0.2, 0.1, 10.0


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a temporary directory under build/, because /tmp is often in memory, where fsync is free."""
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=ROOT / "build") as name:
        yield Path(name)


def child_environ(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a subprocess that imports the benchmarks and this checkout's Celeriac."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "src"))), **variables}


@contextmanager
def running_processes(
    commands: Sequence[Sequence[str]], directory: Path, environ: Mapping[str, str]
) -> Iterator[list[int]]:
    """Run commands until the block ends, and yield their process IDs. Their output goes to `LOG_NAME`."""
    with (directory / LOG_NAME).open("ab") as log:
        processes = [
            subprocess.Popen(
                command,
                cwd=directory,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            for command in commands
        ]
    process_ids = [process.pid for process in processes]
    try:
        yield process_ids
    finally:
        tree = process_tree(process_ids)
        for process in processes:
            process.terminate()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for process in processes:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.1, deadline - time.monotonic()))
        # An orphaned child would affect the next measurement.
        for member in tree:
            with suppress(psutil.NoSuchProcess):
                member.kill()
        for process in processes:
            process.wait()


def log_tail(directory: Path) -> str:
    """Return the end of the output of `running_processes`."""
    return (directory / LOG_NAME).read_text(errors="replace")[-4000:]


def wait_for_log(directory: Path, text: str) -> None:
    """Wait until the output of `running_processes` contains `text`."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while text not in (directory / LOG_NAME).read_text(errors="replace"):
        if time.monotonic() > deadline:
            raise TimeoutError(f"the worker has not started:\n{log_tail(directory)}")
        time.sleep(0.1)


def process_tree(process_ids: Sequence[int]) -> list[psutil.Process]:
    """Return the processes that still exist, with all their descendants."""
    tree = []
    for process_id in process_ids:
        with suppress(psutil.NoSuchProcess):
            root = psutil.Process(process_id)
            tree += [root, *root.children(recursive=True)]
    return tree


@contextmanager
def suspended(process_ids: Sequence[int]) -> Iterator[None]:
    """Suspend the process trees during the block."""
    tree = process_tree(process_ids)
    for process in tree:
        process.suspend()
    try:
        yield
    finally:
        for process in reversed(tree):
            with suppress(psutil.NoSuchProcess):
                process.resume()


def memory_mb(process_ids: Sequence[int]) -> float:
    """Return the proportional set size (PSS) of the process trees in MB."""
    total_kb = 0
    for process in process_tree(process_ids):
        with suppress(ProcessLookupError, FileNotFoundError):
            lines = Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()
            total_kb += next(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total_kb / 1024


def cpu_time_s(process_ids: Sequence[int]) -> float:
    """Return the CPU time that the running threads of the process trees have used, in seconds."""
    total_ns = 0
    for process in process_tree(process_ids):
        # Read schedstat, because psutil's resolution is only 10 ms.
        with suppress(ProcessLookupError, FileNotFoundError):
            for thread in Path(f"/proc/{process.pid}/task").iterdir():
                with suppress(ProcessLookupError, FileNotFoundError):
                    total_ns += int((thread / "schedstat").read_text().split()[0])
    return total_ns / 1e9


def wait_until_idle(process_ids: Sequence[int]) -> None:
    """Wait for background work, such as writing history, so that its CPU time is counted."""
    deadline, used_s = time.monotonic() + IDLE_TIMEOUT_S, cpu_time_s(process_ids)
    while time.monotonic() < deadline:
        time.sleep(IDLE_INTERVAL_S)
        previous_s, used_s = used_s, cpu_time_s(process_ids)
        if used_s - previous_s < IDLE_SHARE * IDLE_INTERVAL_S:
            return
