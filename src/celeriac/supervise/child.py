"""Child processes of the supervisor. Each runs in its own session, so that it can be killed with its descendants."""

import asyncio
import contextlib
import math
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path

import psutil

from celeriac.errors import CommandError
from celeriac.supervise.parent_link import VARIABLE
from celeriac.system.children import (
    celeriac_command_line,
    kill_process_group,
    popen_options_for_detached_child,
)

_LONGEST_LINE_BYTES = 1 << 20
#: The usual capacity of a pipe.
_PIPE_BYTES = 65536
#: How long output may accumulate in the pipe between two reads.
_OUTPUT_PAUSE_S = 0.025
#: How long to keep reading after a process exits, if one of its descendants holds the pipe open.
_FINAL_OUTPUT_TIMEOUT_S = 1.0


#: How long the processes may take to become ready for the companion command.
READY_TIMEOUT = timedelta(seconds=120)
READY_POLL_INTERVAL = timedelta(milliseconds=50)
#: After this many restarts without becoming ready, a process counts as broken.
MAX_FAILED_STARTS = 2
#: The exit code that shells use for a command that cannot be run.
COMMAND_NOT_FOUND_EXIT_CODE = 127


def resolve_celeriac_argv(argv: Sequence[str]) -> list[str]:
    """Resolve "celeriac" to the current interpreter's module, regardless of PATH."""
    return celeriac_command_line(*argv[1:]) if argv[0] == "celeriac" else list(argv)


class ChildProcess:
    """One run of a supervised process.

    Attributes:
        pid: The process id, which is also the id of its process group.
        ready: Set when the process notifies the supervisor that it is ready.
        exit_code: None while the process is running. A negative value is the signal that killed it.
    """

    def __init__(self, process: asyncio.subprocess.Process, line: socket.socket) -> None:
        self._process = process
        self._parent_socket = line
        self._started = time.monotonic()
        self._ended: float | None = None
        self._monitor_task: asyncio.Task[None] | None = None
        self.pid = process.pid
        self.ready = asyncio.Event()
        self.ended = asyncio.Event()
        self.started_at = time.time()

    @classmethod
    async def start(
        cls,
        argv: Sequence[str],
        *,
        env: Mapping[str, str],
        folder: Path,
        grace: timedelta,
        write: Callable[[list[str]], None],
    ) -> ChildProcess:
        """Start `argv` in `folder`, and pass the lines of its output to `write`.

        Raises:
            OSError: If the process cannot be started.
        """
        parent_end, child_end = socket.socketpair()
        # With asyncio's own pipes, the exit is not reported until all descendants have closed them.
        output, child_output = os.pipe()
        try:
            process = await asyncio.create_subprocess_exec(
                *resolve_celeriac_argv(argv),
                **popen_options_for_detached_child(
                    folder,
                    {**env, VARIABLE: f"{child_end.fileno()}:{grace.total_seconds()}"},
                    child_output,
                    child_end.fileno(),
                ),
            )
        except OSError:
            parent_end.close()
            os.close(output)
            raise
        finally:
            child_end.close()
            os.close(child_output)
        parent_end.setblocking(False)
        child = cls(process, parent_end)
        child._monitor_task = asyncio.create_task(
            child._monitor_until_exit(output, write), name=f"child {process.pid}"
        )
        return child

    @property
    def exit_code(self) -> int | None:
        return self._process.returncode

    @property
    def run_duration(self) -> timedelta:
        """How long the process has been running, or how long it ran."""
        return timedelta(seconds=(self._ended or time.monotonic()) - self._started)

    async def wait_for_exit(self, timeout: timedelta | None) -> bool:
        """Wait for the process to exit, without a limit if `timeout` is None. Return whether it exited."""
        try:
            await asyncio.wait_for(
                self.ended.wait(), timeout.total_seconds() if timeout is not None else None
            )
        except TimeoutError:
            return False
        return True

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the main process, if it is still running."""
        if self.exit_code is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Kill the process, its process group and any descendants outside that group."""
        if self.ended.is_set():
            return  # the process id may have been reused
        descendants: list[psutil.Process] = []
        with contextlib.suppress(psutil.Error):
            if self.exit_code is None:
                descendants = psutil.Process(self.pid).children(recursive=True)
        kill_process_group(self.pid)
        for process in descendants:
            with contextlib.suppress(psutil.Error):
                process.kill()

    async def _monitor_until_exit(self, output: int, write: Callable[[list[str]], None]) -> None:
        reading = asyncio.create_task(_forward_output_lines(output, write))
        waiting = asyncio.create_task(self._listen_for_ready_notification())
        try:
            await self._process.wait()
            self._ended = time.monotonic()
            # Kill orphaned pool children. They would keep running tasks that are being redelivered.
            self.kill()
            await asyncio.wait({reading}, timeout=_FINAL_OUTPUT_TIMEOUT_S)
        finally:
            reading.cancel()
            waiting.cancel()
            self._parent_socket.close()
            self.ended.set()

    async def _listen_for_ready_notification(self) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while received := await loop.sock_recv(self._parent_socket, 64):
                if b"ready" in received:
                    self.ready.set()


async def _forward_output_lines(output: int, write: Callable[[list[str]], None]) -> None:
    """Pass the lines from a pipe to `write` in batches, until the pipe is closed."""
    reader = _LineReader(output, write)
    try:
        await reader.is_drained.wait()
    finally:
        reader.close()


class _LineReader:
    """Reads a pipe in callbacks of the event loop, so that an occasional line takes only one turn of the loop."""

    def __init__(self, pipe: int, write: Callable[[list[str]], None]) -> None:
        self._pipe = pipe
        self._write = write
        self._loop = asyncio.get_running_loop()
        self._partial_line = b""
        self._read_at = -math.inf
        self._pause: asyncio.TimerHandle | None = None
        self.is_drained = asyncio.Event()
        os.set_blocking(pipe, False)
        self._listen()

    def close(self) -> None:
        """Write the unfinished last line, and close the pipe."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._pipe)
        os.close(self._pipe)
        if self._partial_line:
            self._write([self._partial_line.decode(errors="replace")])

    def _listen(self) -> None:
        self._loop.add_reader(self._pipe, self._read)

    def _read(self) -> None:
        try:
            received = os.read(self._pipe, _PIPE_BYTES)
        except BlockingIOError:
            return
        if not received:
            self._loop.remove_reader(self._pipe)
            self.is_drained.set()
            return
        *lines, self._partial_line = (self._partial_line + received).split(b"\n")
        if len(self._partial_line) > _LONGEST_LINE_BYTES:
            lines.append(self._partial_line)
            self._partial_line = b""
        self._write([line.rstrip(b"\r").decode(errors="replace") for line in lines])
        now = self._loop.time()
        # Waking up for each line of a stream would cost a fifth as much CPU time as a short task. A full pipe blocks
        # the child, so do not pause while output is arriving quickly.
        if now - self._read_at < _OUTPUT_PAUSE_S and len(received) < _PIPE_BYTES // 4:
            self._loop.remove_reader(self._pipe)
            self._pause = self._loop.call_later(_OUTPUT_PAUSE_S, self._listen)
            now += _OUTPUT_PAUSE_S
        self._read_at = now


class ForegroundUserCommand:
    """The command of `celeriac up -- COMMAND`. It uses the caller's terminal and working directory.

    Attributes:
        exit_code: None until it exits. As in a shell, it is 128 plus the signal number if a signal killed it.
    """

    def __init__(self, argv: Sequence[str], environ: Mapping[str, str]) -> None:
        self._argv = list(argv)
        self._environ = dict(environ)
        self._process: asyncio.subprocess.Process | None = None
        self.exit_code: int | None = None

    async def run(self) -> None:
        """Start the command and wait for it to exit.

        Raises:
            CommandError: If it cannot be started (UP-016).
        """
        try:
            self._process = await asyncio.create_subprocess_exec(*self._argv, env=self._environ)
        except OSError as error:
            self.exit_code = COMMAND_NOT_FOUND_EXIT_CODE
            raise CommandError(
                "UP-016",
                f'"{self._argv[0]}" cannot be run: {os.strerror(error.errno or 0)}',
                fix="give a program and its arguments after --, such as celeriac up -- pytest",
            ) from error
        code = await self._process.wait()
        self.exit_code = 128 - code if code < 0 else code

    def terminate(self) -> None:
        """Send SIGTERM to the command, if it is running."""
        self._signal_if_running(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the command, if it is running."""
        self._signal_if_running(signal.SIGKILL)

    def _signal_if_running(self, number: int) -> None:
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)
