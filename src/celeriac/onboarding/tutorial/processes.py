"""Management of the tutorial's subprocesses, which are stopped however the tutorial exits."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from types import FrameType
from typing import NoReturn

from celeriac.errors import TutorialError
from celeriac.supervise.parent_link import VARIABLE

#: The termination signals received so far, oldest first.
_received_signals: list[int] = []
#: Set while a signal must not interrupt the tutorial.
_IS_EXIT_POSTPONED: ContextVar[bool] = ContextVar("celeriac-exit-postponed", default=False)


def install_exit_signal_handlers() -> None:
    """Install handlers that raise SystemExit on SIGTERM or SIGHUP, and KeyboardInterrupt on Ctrl-C."""
    _received_signals.clear()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _record_signal_and_exit)


def exit_if_signalled() -> None:
    """Exit if a termination signal has been received.

    Python discards an exception that a signal handler raises during a destructor or a C callback. Call this
    function while waiting and before finishing, so that such a signal is not lost.
    """
    if _received_signals:
        _exit_for_signal(_received_signals[0])


def _record_signal_and_exit(number: int, _frame: FrameType | None) -> None:
    _received_signals.append(number)
    if not _IS_EXIT_POSTPONED.get():
        _exit_for_signal(number)


@contextlib.contextmanager
def _postponing_exit() -> Iterator[None]:
    token = _IS_EXIT_POSTPONED.set(True)
    try:
        yield
    finally:
        _IS_EXIT_POSTPONED.reset(token)
    exit_if_signalled()


def _exit_for_signal(number: int) -> NoReturn:
    if number == signal.SIGINT:
        raise KeyboardInterrupt
    sys.exit(128 + number)


_READY_TIMEOUT_S = 60.0
#: How long a worker has to finish its running tasks before it is killed.
_STOP_TIMEOUT_S = 15.0
_LAST_LINES = 12


class TutorialProcess:
    """A subprocess such as `celeriac worker web`. Its `pid` is also its process group ID."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], line: socket.socket, log: Path) -> None:
        self.name = name
        self.pid = process.pid
        self.log = log
        self._process = process
        self._parent_socket = line

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def await_ready(self) -> None:
        """Wait until the process reports on its socket that it is ready.

        Raises:
            TutorialError: If the process exits or is not ready in time (TUTOR-012).
        """
        deadline = time.monotonic() + _READY_TIMEOUT_S
        self._parent_socket.settimeout(0.1)
        while time.monotonic() < deadline:
            with contextlib.suppress(TimeoutError):
                received = self._parent_socket.recv(64)
                if b"ready" in received:
                    return
                if not received:
                    # A process closes its socket just before it exits.
                    self.wait_for_exit(deadline)
                    break
            if not self.is_running:
                break
        if self.is_running:
            raise TutorialError(
                "TUTOR-012",
                f"{self.name} is still starting after {_READY_TIMEOUT_S:g}s; its last output:\n{self.output_tail()}",
                at=str(self.log),
                fix="this machine may be busy; stop other programs, and run the tutorial again",
            )
        raise TutorialError(
            "TUTOR-012",
            f"{self.name} ended with {self._process.returncode}; its last output:\n{self.output_tail()}",
            at=str(self.log),
            fix="fix the reported error; `celeriac check` validates the plan and its tasks",
        )

    def output_tail(self) -> str:
        """Return the last lines of the process's output."""
        lines = self.log.read_text(errors="replace").splitlines()[-_LAST_LINES:]
        return "\n".join(f"    {line}" for line in lines)

    def request_stop(self) -> None:
        """Send SIGTERM, which lets running tasks finish."""
        if self.is_running:
            self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the process group, which includes the process's children."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()
        self._parent_socket.close()

    def wait_for_exit(self, deadline: float) -> None:
        """Wait for the process to exit, and kill it at `deadline`, a `time.monotonic()` value."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(max(deadline - time.monotonic(), 0.0))
        self.kill()


class TutorialProcessGroup:
    """The subprocesses of one tutorial run, by name."""

    def __init__(self, folder: Path, environ: Mapping[str, str], logs: Path) -> None:
        """Run processes in `folder`, and write their output to `NAME.log` in `logs`."""
        self._folder = folder
        self._environ = environ
        self._logs = logs
        self._children: dict[str, TutorialProcess] = {}

    def __contains__(self, name: object) -> bool:
        return name in self._children

    @property
    def names(self) -> tuple[str, ...]:
        """The process names, in the order in which they were started."""
        return tuple(self._children)

    def __getitem__(self, name: str) -> TutorialProcess:
        return self._children[name]

    def start(self, name: str, argv: Sequence[str]) -> TutorialProcess:
        """Start a Celeriac command and wait until it is ready. `argv` starts with "celeriac".

        Raises:
            TutorialError: If the process does not become ready (TUTOR-012). The message includes its last output.
        """
        parent_end, child_end = socket.socketpair()
        log = self._logs / f"{name}.log"
        # The child stops when this socket closes, which also happens if this process is killed.
        environ = {
            **self._environ,
            VARIABLE: f"{child_end.fileno()}:{_STOP_TIMEOUT_S:g}",
            "PYTHONUNBUFFERED": "1",
        }
        # An exit inside `Popen` would leave a process that `stop_all` does not know.
        with _postponing_exit(), child_end, log.open("ab") as out:
            process = subprocess.Popen(  # noqa: S603 - our own program
                [sys.executable, "-m", "celeriac", *argv[1:]],
                cwd=self._folder,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # only the tutorial receives Ctrl-C, and it then stops the child
                pass_fds=(child_end.fileno(),),
            )
            child = self._children[name] = TutorialProcess(name, process, parent_end, log)
        child.await_ready()
        return child

    def kill(self, name: str) -> int:
        """Kill a process with SIGKILL and return its PID."""
        child = self._children.pop(name)
        child.kill()
        return child.pid

    def stop(self, name: str) -> None:
        """Stop a process gracefully, as a deployment would."""
        child = self._children.pop(name)
        child.request_stop()
        child.wait_for_exit(time.monotonic() + _STOP_TIMEOUT_S)

    def output_tail(self) -> dict[str, str]:
        """Return the last lines of each process's output, by name."""
        return {name: child.output_tail() for name, child in self._children.items()}

    def stop_all(self) -> None:
        """Stop all processes gracefully. Another Ctrl-C kills those that are still running."""
        try:
            deadline = time.monotonic() + _STOP_TIMEOUT_S
            for child in self._children.values():
                child.request_stop()
            for child in self._children.values():
                child.wait_for_exit(deadline)
        finally:
            for child in self._children.values():
                child.kill()
            self._children.clear()
