"""The janitor, a process that cleans up after a killed pytest.

It holds one end of a pipe to pytest. When pytest exits, even by SIGKILL, the janitor kills every process that has
pytest's marker in its environment: servers, workers and their children. `mark_descendants` starts it as
`python tests/support/janitor.py MARK`.
"""

import atexit
import os
import subprocess
import sys
import uuid
from contextlib import suppress

import psutil

#: The variable that marks every process that a pytest process starts.
VARIABLE = "TESTS_OF_CELERIAC"


def mark_descendants() -> None:
    """Mark all processes that this one starts from now on, so that they are killed when it exits."""
    os.environ[VARIABLE] = mark = uuid.uuid4().hex
    ours = subprocess.Popen(
        [sys.executable, __file__, mark],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        # pytest handles Ctrl-C, and stops its processes itself.
        start_new_session=True,
        env={name: value for name, value in os.environ.items() if name != VARIABLE},
    )
    _kept.append(ours)
    atexit.register(_dismiss, ours)


def _dismiss(janitor: subprocess.Popen[bytes]) -> None:
    """Close the pipe at a normal exit, and let the janitor finish. A forked child may still hold the pipe."""
    with suppress(subprocess.TimeoutExpired):
        janitor.communicate(timeout=5)


def register_process(process_id: int) -> None:
    """Register a process that overwrites its environment, as redis-server does to set its title."""
    for janitor in _kept:
        assert janitor.stdin is not None
        janitor.stdin.write(f"{process_id}\n".encode())
        janitor.stdin.flush()


#: Keep a reference, so that the pipe stays open until this process exits.
_kept: list[subprocess.Popen[bytes]] = []


def kill_marked_processes(mark: str) -> None:
    """Kill every process that has the marker."""
    for process in psutil.process_iter():
        try:
            if process.environ().get(VARIABLE) == mark:
                process.kill()
        except psutil.Error:
            continue


if __name__ == "__main__":
    # Look the process up now, because its id may be reused later.
    watched = [psutil.Process(int(line)) for line in sys.stdin if psutil.pid_exists(int(line))]
    for process in watched:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    # Repeat once, to catch processes that were being started during the first pass.
    kill_marked_processes(sys.argv[1])
    kill_marked_processes(sys.argv[1])
