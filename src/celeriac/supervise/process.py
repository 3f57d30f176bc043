"""A process that the supervisor keeps running, restarting it with backoff whenever it exits."""

import asyncio
import contextlib
import re
import signal
import socket
import time
from collections import deque
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path

from celeriac.control.fleet.processes import ProcessState
from celeriac.errors import CANNOT_START
from celeriac.events import emit
from celeriac.plan import Process
from celeriac.supervise.child import ChildProcess
from celeriac.supervise.output import PrefixedOutput
from celeriac.system.backoff import Backoff
from celeriac.system.death_log import DeathLog, LoggedDeath
from celeriac.units import format_duration

FIRST_RESTART_DELAY = timedelta(seconds=0.5)
MAX_RESTART_DELAY = timedelta(seconds=30)
HEALTHY_RUN_DURATION = timedelta(seconds=30)


#: The time between SIGQUIT, which cancels a worker's tasks after the grace period, and SIGKILL.
KILL_DELAY = timedelta(seconds=5)
#: The shortest time between SIGTERM and SIGQUIT. A worker that handled SIGQUIT first would wait for its tasks.
_QUIT_DELAY_S = 0.5
#: The number of consecutive failed starts after which an error is logged.
REPORT_AFTER_FAILURES = 5
#: How many of the latest output lines to keep for error messages.
_LAST_LINES = 12
#: Matches the start of a Celeriac error, such as "METRICS-001 ".
_ERROR_CODE = re.compile(r"[A-Z]+-\d{3} ")


class RestartBackoff:
    """Restart delays that double from `FIRST_RESTART_DELAY` to `MAX_RESTART_DELAY`.

    They reset after a run that lasts for `HEALTHY_RUN_DURATION`.

    Attributes:
        failures: The number of consecutive short runs.
    """

    def __init__(self) -> None:
        self.failures = 0
        self._backoff = Backoff(FIRST_RESTART_DELAY.total_seconds(), MAX_RESTART_DELAY.total_seconds())

    def next_delay(self, ran: timedelta) -> timedelta:
        """Return how long to wait after a run that lasted `ran`."""
        if ran >= HEALTHY_RUN_DURATION:
            self.failures = 0
            self._backoff.reset()
        self.failures += 1
        return timedelta(seconds=self._backoff.next_delay_s())


class SupervisedProcess:
    """One of the plan's processes, across all its restarts.

    Args:
        process: The command and its grace period.
        folder: The working directory.
        environ: The base environment.
        output: Receives the process's output.
        changed: Called whenever `state` changes.
        deaths: Receives each unplanned end of a worker.
        hold: Whether to wait for a reload, instead of retrying, if the process exits before it is ready.

    Attributes:
        exits: How many times the process has exited or failed to start.
        has_given_up: Whether it exited with a configuration error that a restart cannot fix.
    """

    def __init__(
        self,
        process: Process,
        *,
        folder: Path,
        environ: Mapping[str, str],
        output: PrefixedOutput,
        changed: Callable[[], None],
        deaths: DeathLog,
        hold: bool = False,
    ) -> None:
        self.process = process
        self.ready = asyncio.Event()
        self.restarts = 0
        self.exits = 0
        self.has_given_up = False
        self._folder = folder
        self._environ = {**environ, **process.env}
        self._output = output
        self._on_state_change = changed
        self._deaths = deaths
        self._hold = hold
        self._child: ChildProcess | None = None
        self._recent_lines: deque[str] = deque(maxlen=_LAST_LINES)
        self._starting = asyncio.Lock()
        self._stopping = asyncio.Event()
        self._grace_ended = asyncio.Event()
        self._killed = False
        self._died_at: float | None = None
        self._death: str | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def state(self) -> ProcessState:
        """The state that `celeriac status` shows."""
        child = self._child
        running = child is not None and child.exit_code is None
        condition = "stopped" if self._stopping.is_set() else "failed" if self.has_given_up else "waiting"
        if running:
            condition = "ready" if self.ready.is_set() else "starting"
            if self._stopping.is_set():
                condition = "stopping"
        return ProcessState(
            name=self.process.name,
            kind=self.process.kind,
            pool=self.process.pool,
            state=condition,
            pid=child.pid if child is not None and running else None,
            restarts=self.restarts,
            since=child.started_at if child is not None and running else None,
            died_at=self._died_at,
            death=self._death,
        )

    @property
    def recent_error_output(self) -> list[str]:
        """The output from the process's last Celeriac error onward, or else its last line."""
        lines = list(self._recent_lines)
        error_line_numbers = [number for number, line in enumerate(lines) if _ERROR_CODE.match(line)]
        return lines[error_line_numbers[-1] :] if error_line_numbers else lines[-1:]

    def start(self) -> None:
        """Start the process, and restart it whenever it exits."""
        self._stopping.clear()
        self.has_given_up = False
        self._task = asyncio.create_task(self._run_with_restarts(), name=self.process.name)

    async def stop(self) -> bool:
        """Send SIGTERM and wait for the process to exit, using force after its grace period.

        Returns:
            Whether it exited within the grace period.
        """
        async with self._starting:
            self._stopping.set()
        self._on_state_change()
        finished = True
        child = self._child
        if child is not None and child.exit_code is None:
            child.send_signal(signal.SIGTERM)
            if not await self._wait_during_grace_period(child):
                finished = False
                await self._force_stop_after_grace_period(child)
        if self._task is not None:
            await self._task
        self._on_state_change()
        return finished

    def end_grace_period(self) -> None:
        """Make the current or the next `stop` use force without waiting for the grace period."""
        self._grace_ended.set()

    def kill(self) -> None:
        """Kill the process and its descendants."""
        self._killed = True
        self._stopping.set()
        if self._child is not None:
            self._child.kill()

    async def _wait_during_grace_period(self, child: ChildProcess) -> bool:
        """Wait until the process exits or its grace period ends. Return whether it has exited."""
        exiting = asyncio.create_task(child.wait_for_exit(self.process.grace))
        ending = asyncio.create_task(self._grace_ended.wait())
        try:
            await asyncio.wait({exiting, ending}, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait({exiting}, timeout=_QUIT_DELAY_S)
        finally:
            exiting.cancel()
            ending.cancel()
        return child.ended.is_set()

    async def _force_stop_after_grace_period(self, child: ChildProcess) -> None:
        grace = format_duration(self.process.grace)
        if self.process.kind == "worker":
            if not self._grace_ended.is_set():
                emit("supervise", "process.overdue", name=self.process.name, grace=grace)
            child.send_signal(signal.SIGQUIT)
            if await child.wait_for_exit(KILL_DELAY):
                return
        emit("supervise", "process.killed", name=self.process.name)
        child.kill()
        await child.wait_for_exit(None)

    async def _run_with_restarts(self) -> None:
        backoff = RestartBackoff()
        while True:
            async with self._starting:
                if self._stopping.is_set():
                    return
                self._child = await self._spawn_child_process()
            if self._killed and self._child is not None:
                self._child.kill()  # `kill` was called while the process was starting
            was_ready, ran = await self._wait_for_exit()
            self.exits += 1
            if self._stopping.is_set():
                return
            child = self._child
            self.has_given_up = child is not None and child.exit_code == CANNOT_START
            if self.has_given_up and not self._hold:
                emit("supervise", "process.given_up", name=self.process.name)
                self._on_state_change()
                await self._stopping.wait()
                return
            delay = backoff.next_delay(ran)
            if not was_ready and backoff.failures == REPORT_AFTER_FAILURES:
                emit("supervise", "process.failing", name=self.process.name, failures=backoff.failures)
            await self._wait_before_restart(delay, held=self._hold and not was_ready)
            self.restarts += 1

    async def _spawn_child_process(self) -> ChildProcess | None:
        def write_output_lines(lines: list[str]) -> None:
            if lines := [line for line in lines if line]:
                self._recent_lines.extend(lines)
                self._output.write_lines(self.process.name, lines)

        try:
            return await ChildProcess.start(
                self.process.argv,
                env=self._environ,
                folder=self._folder,
                grace=self.process.grace,
                write=write_output_lines,
            )
        except OSError as error:
            emit("supervise", "process.unstartable", name=self.process.name, error=error)
            return None

    async def _wait_for_exit(self) -> tuple[bool, timedelta]:
        """Wait for the current run to end. Return whether it became ready, and how long it ran."""
        child = self._child
        if child is None:
            return False, timedelta()
        self._on_state_change()
        becoming_ready = asyncio.create_task(child.ready.wait())
        ending = asyncio.create_task(child.ended.wait())
        await asyncio.wait({becoming_ready, ending}, return_when=asyncio.FIRST_COMPLETED)
        if child.ready.is_set():
            self.ready.set()
            self._on_state_change()
        await ending
        becoming_ready.cancel()
        self.ready.clear()
        if not self._stopping.is_set():
            if child.exit_code != 0:  # A worker that was drained exits with 0.
                self._note_death(describe_exit_code(child.exit_code))
            emit(
                "supervise",
                "process.ended",
                name=self.process.name,
                how=describe_exit_code(child.exit_code),
                ran=f"{child.run_duration.total_seconds():.1f}s",
            )
        self._on_state_change()
        return child.ready.is_set(), child.run_duration

    def _note_death(self, cause: str) -> None:
        now = self._died_at = time.time()
        self._death = cause
        if self.process.kind == "worker":
            worker = f"{self.process.name}@{socket.gethostname()}"
            self._deaths.add(LoggedDeath(worker=worker, after=now, at=now, cause=cause))

    async def _wait_before_restart(self, delay: timedelta, *, held: bool) -> None:
        if held:
            emit("supervise", "process.held", name=self.process.name)
        else:
            emit("supervise", "process.restarting", name=self.process.name, delay=format_duration(delay))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), None if held else delay.total_seconds())


def describe_exit_code(code: int | None) -> str:
    """Describe an exit code, as "exit code 1" or "killed by SIGKILL"."""
    if code is None or code >= 0:
        return f"exit code {code}"
    try:
        return f"killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"killed by signal {-code}"
