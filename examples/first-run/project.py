"""Runs `celeriac up` and other commands in a copy of the demo project."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

HERE = Path(__file__).resolve().parent

_STOP_TIMEOUT_S = 20.0
_COMMAND_TIMEOUT_S = 30.0


class DemoTimeout(Exception):
    """Something did not happen in time."""


class Deadline:
    """The time limit of the whole demo."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._ends_at = time.monotonic() + seconds

    def wait_for[Value](self, what: str, condition: Callable[[], Value], every_s: float = 0.2) -> Value:
        """Call `condition` until it returns a true value, and return that value.

        Raises:
            DemoTimeout: If the deadline passes.
        """
        while True:
            found = condition()
            if found:
                return found
            if time.monotonic() > self._ends_at:
                raise DemoTimeout(f"timed out after {self.seconds:.0f} s while waiting for {what}")
            time.sleep(every_s)


class Project:
    """A fresh copy of the plan and its tasks, in a folder of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self._up: subprocess.Popen[bytes] | None = None
        # Ignore any Celery settings in the user's shell.
        self._environ = {
            name: value for name, value in os.environ.items() if not name.startswith(("CELERY_", "CELERIAC_"))
        }

    @property
    def log(self) -> Path:
        """The log file of `celeriac up` and its processes."""
        return self.folder / "up.log"

    def make(self) -> None:
        """Copy the project into its directory, replacing any earlier run."""
        if self.folder.exists():
            if not (self.folder / "celeriac.toml").exists() and any(self.folder.iterdir()):
                raise SystemExit(f"{self.folder} is not empty; choose another directory with --work")
            if self._is_up():
                raise SystemExit(f"the demo is already running in {self.folder}; stop it first")
            shutil.rmtree(self.folder)
        self.folder.mkdir(parents=True)
        shutil.copy(HERE / "celeriac.toml", self.folder)
        shutil.copytree(
            HERE / "flights", self.folder / "flights", ignore=shutil.ignore_patterns("__pycache__")
        )

    def _is_up(self) -> bool:
        try:
            return self.status() is not None
        except SystemExit:
            return False  # an unreadable project cannot be running

    def up(self) -> None:
        """Start `celeriac up`."""
        with self.log.open("wb") as log:
            self._up = subprocess.Popen(
                [sys.executable, "-m", "celeriac", "up"],
                cwd=self.folder,
                env=self._environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # the demo handles Ctrl-C, and then calls stop()
            )

    def celeriac(self, *arguments: str) -> str:
        """Run a `celeriac` command in the project and return its output.

        Raises:
            SystemExit: If the command fails.
            DemoTimeout: If it does not finish in time.
        """
        try:
            done = subprocess.run(
                [sys.executable, "-m", "celeriac", *arguments],
                cwd=self.folder,
                env=self._environ,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=_COMMAND_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise DemoTimeout(
                f"celeriac {' '.join(arguments)} timed out after {error.timeout:.0f} s"
            ) from error
        if done.returncode:
            raise SystemExit(f"celeriac {' '.join(arguments)} ended with {done.returncode}:\n{done.stderr}")
        return done.stdout

    def read(self, *arguments: str) -> Any:
        """Run a command with `--json` and return the parsed output."""
        return json.loads(self.celeriac(*arguments, "--json"))

    def status(self) -> dict[str, dict[str, Any]] | None:
        """Return the processes of `celeriac up` by name, or None if it is not running."""
        up = self.read("status")["up"]
        return None if up is None else {process["name"]: process for process in up["processes"]}

    def ready(self) -> dict[str, dict[str, Any]] | None:
        """Return the processes if all of them are ready.

        Raises:
            SystemExit: If `celeriac up` has exited.
        """
        if self._up is None or self._up.poll() is not None:
            raise SystemExit(f"celeriac up has ended:\n{self.log.read_text(errors='replace')}")
        processes = self.status()
        if processes is None or any(process["state"] != "ready" for process in processes.values()):
            return None
        return processes

    def stop(self) -> None:
        """Stop `celeriac up` gracefully, then kill any process that remains."""
        if self._up is None:
            return
        try:
            family = psutil.Process(self._up.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            family = []
        self._up.send_signal(signal.SIGTERM)
        try:
            self._up.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._up.kill()
            self._up.wait()
        for process in family:
            if process.is_running():
                process.kill()
        psutil.wait_procs(family, timeout=_STOP_TIMEOUT_S)
