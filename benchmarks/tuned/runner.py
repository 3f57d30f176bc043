"""Runs one system's producer and workers as subprocesses, and tracks the finished tasks."""

import json
import subprocess
import threading
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from benchmarks.harness import ticks
from benchmarks.harness.processes import child_environ, log_tail, running_processes
from benchmarks.tuned.systems import SystemUnderTest


class BenchmarkRunner:
    """Runs a system's producer and workers, and counts the tasks that are expected to finish."""

    def __init__(self, system: SystemUnderTest, folder: Path, environ: dict[str, str]) -> None:
        self.system = system
        self.folder = folder
        self.ticks = folder / "ticks"
        self.ticks.mkdir()
        self.sent = 0
        self._lock = threading.Lock()
        self.environ = child_environ(environ)

    def send(
        self, how: str, count: int, *, kind: str = "noop", payload_bytes: int = 0, what: str = "send"
    ) -> dict[str, Any]:
        """Run the producer in a subprocess and return its measurements.

        `how` is "one_by_one", "in_bulk" or "as_group". `what` is "send", or "idle" to send each task after
        the previous one has finished.
        """
        command = [self.system.python, "-m", "benchmarks.tuned.produce", f"benchmarks.apps.{self.system.app}"]
        command += [how if what == "send" else what, kind, str(count), str(payload_bytes)]
        command.append(str(self.expect(count)))
        ended = subprocess.run(
            command,
            env=self.environ,
            cwd=self.folder,
            stdout=subprocess.PIPE,
            text=True,
            check=True,
            timeout=600,
        )
        figures: dict[str, Any] = json.loads(ended.stdout.splitlines()[-1])
        return figures

    def expect(self, count: int) -> int:
        """Reserve the next `count` task numbers and return the first."""
        with self._lock:
            first = self.sent
            self.sent += count
        return first

    def workers(
        self, commands: Sequence[tuple[str, ...]], **environ: str
    ) -> AbstractContextManager[list[int]]:
        """Run workers for the duration of the block, and yield their process IDs."""
        return running_processes(commands, self.folder, self.environ | environ)

    def wait(self, finished: int | None = None) -> ticks.CompletionProgress:
        """Wait until `finished` tasks have run, or all sent tasks by default.

        Raises:
            TimeoutError: If the workers stall. The message includes the end of their log.
        """
        try:
            return ticks.wait_for(self.ticks, finished or self.sent, distinct=finished is None)
        except TimeoutError as error:
            raise TimeoutError(f"{self.system.name}: {error}\n{log_tail(self.folder)}") from None

    def check(self) -> int:
        """Verify that every task ran, and return the number of duplicate runs.

        Raises:
            RuntimeError: If a task was lost, or if Celeriac ran one twice although no process crashed.
        """
        ran, finished = ticks.count_distinct(self.ticks), ticks.read(self.ticks).finished
        if ran != self.sent or (self.system.is_ours and finished != ran):
            raise RuntimeError(
                f"{self.system.name}: {self.sent} tasks were sent, {ran} ran, {finished} times"
            )
        return finished - ran
