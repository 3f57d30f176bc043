"""Runs `celeriac` commands in forks of a preloaded process, which saves a second of CPU time per command.

Each pytest process has one such parent. A command still gets its own process, with its own directory, environment,
streams, exit code and threads. Long-running commands (workers, `up`) are started normally instead, because leftover
processes are found by their environment in /proc, and a fork shows its parent's.

`python tests/support/command_line.py FD` runs the parent, which receives commands on the socket FD.
"""

import atexit
import gc
import importlib
import json
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[2] / "src"
REQUEST_BYTES = 1 << 20
#: The packages that most commands import, including their submodules.
PACKAGES = tuple(
    f"celeriac.{name}"
    for name in ("cli", "control", "transports", "backends", "coordination", "records", "schedule", "doctor")
)
#: The modules that libraries import lazily.
LIBRARIES = (
    *(
        "celery.app.events",
        "celery.backends.base",
        "celery.events",
        "celery.fixups.django",
        "celery.loaders.app",
    ),
    *(
        "jinja2",
        "kombu.transport.virtual",
        "rich.console",
        "sqlalchemy.dialects.sqlite",
        "sqlalchemy.dialects.postgresql",
    ),
)


class CommandLine:
    """The parent process, which starts with the first command."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._requests: socket.socket | None = None
        self._starting = threading.Lock()

    def run(
        self, arguments: Sequence[str], *, folder: Path, environ: Mapping[str, str], stdin: str, within: float
    ) -> subprocess.CompletedProcess[str]:
        """Run `celeriac` until it exits, like `subprocess.run`.

        Raises:
            subprocess.TimeoutExpired: After `within` seconds. The command is killed.
        """
        with (
            tempfile.TemporaryFile("w+b") as given,
            tempfile.TemporaryFile("w+b") as out,
            tempfile.TemporaryFile("w+b") as err,
        ):
            given.write(stdin.encode())
            given.seek(0)
            answers, theirs = socket.socketpair()
            with answers:
                request = json.dumps([list(arguments), str(folder), dict(environ)]).encode()
                with theirs:
                    streams = [theirs.fileno(), given.fileno(), out.fileno(), err.fileno()]
                    socket.send_fds(self._listening(), [request], streams)
                code = _exit_code(answers, arguments, within)
            out.seek(0)
            err.seek(0)
            # Read as text, as `subprocess.run(text=True)` does.
            said, complained = (each.read().decode().replace("\r\n", "\n") for each in (out, err))
        return subprocess.CompletedProcess(["celeriac", *arguments], code, said, complained)

    def _listening(self) -> socket.socket:
        with self._starting:
            if self._requests is None or self._process is None or self._process.poll() is not None:
                self._requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                with theirs:
                    self._process = subprocess.Popen(
                        [sys.executable, __file__, str(theirs.fileno())],
                        pass_fds=[theirs.fileno()],
                        env={**os.environ, "PYTHONPATH": str(SOURCE)},
                        stdin=subprocess.DEVNULL,
                        start_new_session=True,
                    )
            return self._requests


def _exit_code(answers: socket.socket, arguments: Sequence[str], within: float) -> int:
    """Wait for a command to exit. The parent sends its process id first, and then its exit code."""
    with answers.makefile("r") as lines:
        process_id = int(lines.readline())
        deadline = time.monotonic() + within
        try:
            answers.settimeout(max(0.01, deadline - time.monotonic()))
            return int(lines.readline())
        except TimeoutError:
            os.kill(process_id, signal.SIGKILL)
            raise subprocess.TimeoutExpired(["celeriac", *arguments], within) from None


COMMAND_LINE = CommandLine()


def fork_for_each_request(requests: socket.socket) -> bool:
    """Fork for each request. Return True in the child that runs it, and False once pytest has exited."""
    while True:
        said, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES, 4)
        if not said:
            return False
        answers, *streams = descriptors
        # An intermediate process waits for the command, so that the parent can accept the next one.
        waiting = os.fork()
        if waiting == 0:
            requests.close()
            command = os.fork()
            if command == 0:
                os.close(answers)
                _apply_command_environment(*json.loads(said), streams)
                return True
            os.write(answers, f"{command}\n".encode())
            _, status = os.waitpid(command, 0)
            os.write(answers, f"{os.waitstatus_to_exitcode(status)}\n".encode())
            os._exit(0)
        for each in descriptors:
            os.close(each)
        _reap_exited_processes()


def _reap_exited_processes() -> None:
    """Reap the intermediate processes that have exited."""
    while True:
        try:
            ended, _ = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if ended == 0:
            return


def _apply_command_environment(
    arguments: list[str], folder: str, environ: dict[str, str], streams: list[int]
) -> None:
    """Set the directory, environment, arguments and streams of the command."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environ)
    time.tzset()
    program = Path(sys.executable).parent / "celeriac"
    sys.argv = [str(program), *arguments]
    added = [each for each in environ.get("PYTHONPATH", "").split(os.pathsep) if each and each != str(SOURCE)]
    sys.path[0:1] = [str(program.parent), *added]


def preload() -> None:
    """Import the modules that commands use."""
    gc.disable()
    for package in PACKAGES:
        found = importlib.import_module(package)
        for module in pkgutil.walk_packages(found.__path__, f"{package}."):
            # Leave a module that cannot be imported alone to the command that needs it.
            with suppress(Exception):
                importlib.import_module(module.name)
    for name in LIBRARIES:
        importlib.import_module(name)
    # Otherwise the garbage collector would scan, and thereby copy, all of these objects in each fork.
    gc.freeze()
    gc.enable()


def run_celeriac_command() -> int:
    """Run `celeriac` with this process's arguments, and return its exit code."""
    from celeriac_probe.entry import main

    try:
        return main() or 0
    except SystemExit as ending:
        if isinstance(ending.code, str):
            print(ending.code, file=sys.stderr)
            return 1
        return ending.code or 0


if __name__ == "__main__":
    codes = [1]

    # The first handler to be registered runs last. It skips the interpreter's slow teardown of modules.
    @atexit.register
    def leave() -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(codes[-1])

    importlib.import_module("offline").resolve_only_local_names()
    preload()
    if fork_for_each_request(socket.socket(fileno=int(sys.argv[1]))):
        codes.append(run_celeriac_command())
