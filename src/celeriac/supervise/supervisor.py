"""The supervisor, which runs, scales, reloads, restarts and stops the processes of `celeriac up`."""

import asyncio
import contextlib
import math
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from celeriac.control.fleet.processes import SupervisorState
from celeriac.errors import CeleriacError, SuperviseError, redacted
from celeriac.events import emit
from celeriac.plan import Process
from celeriac.plan.rules.platforms import kill_timeout_s
from celeriac.supervise.autoscale import AutoscaledPool, AutoscaledPoolGroup
from celeriac.supervise.child import (
    MAX_FAILED_STARTS,
    READY_POLL_INTERVAL,
    READY_TIMEOUT,
    ForegroundUserCommand,
)
from celeriac.supervise.instance import SupervisorLock
from celeriac.supervise.output import PrefixedOutput
from celeriac.supervise.process import SupervisedProcess
from celeriac.supervise.restart import (
    POLL_S,
    UNANNOUNCED_S,
    RestartRequest,
    RestartRequestAndStatusFiles,
    RestartStatus,
)
from celeriac.system.deadlines import start_call
from celeriac.system.death_log import DeathLog
from celeriac_probe import heartbeats
lazy from celeriac.supervise.reload import watch_code_and_plan_changes

#: Stop the notifier before it can report the shutdown, then producers, the recorder after the workers' last dead
#: letters, and monitoring last.
DRAIN_ORDER = ("notifier", "beat", "worker", "recorder", "metrics", "console", "flower")

FINISHED, FORCED = 0, 1

_SCALE_EVERY_S = 1.0
_BEAT_CHECK_EVERY_S = 5.0


@dataclass(frozen=True, kw_only=True)
class ReloadSettings:
    """The settings for `--reload`.

    Attributes:
        plan: The plan file to watch in addition to the code, if there is one.
        processes: Reads the plan again and returns its processes. If it raises `CeleriacError`, the error is logged and
            the current processes keep running.
    """

    plan: Path | None
    processes: Callable[[], Sequence[Process]]


def _no_autoscaler() -> AutoscaledPoolGroup | None:
    return None


class Supervisor:
    """Runs the processes of one `celeriac up` command.

    Args:
        processes: The processes to start.
        folder: Their working directory, which `reload` also watches.
        instance: The project's lock, through which the supervisor publishes its state.
        output: Receives the output of all processes.
        broker: The broker URL to show in the published state.
        environ: The environment of every process.
        reload: Enables restarting when files change.
        companion: A command to run once all processes are ready. They stop when it exits.
        elastic: Returns the autoscaled pools of the most recently read plan.
        worker: Returns the process for a pool and a replica number. `celeriac restart` requires it.
        beat: Returns a beat if one has become necessary. It is called in a thread while none is running.
    """

    def __init__(
        self,
        processes: Sequence[Process],
        *,
        folder: Path,
        instance: SupervisorLock,
        output: PrefixedOutput,
        broker: str = "",
        environ: Mapping[str, str] | None = None,
        reload: ReloadSettings | None = None,
        companion: ForegroundUserCommand | None = None,
        elastic: Callable[[], AutoscaledPoolGroup | None] = _no_autoscaler,
        worker: Callable[[str, int], Process] | None = None,
        beat: Callable[[], Process | None] | None = None,
    ) -> None:
        self._processes = tuple(processes)
        self._folder = folder
        self._instance = instance
        self._output = output
        self._broker = redacted(broker)
        self._environ = dict(os.environ if environ is None else environ)
        self._reload = reload
        self._companion = companion
        self._get_autoscaler = elastic
        self._scaling: asyncio.Task[None] | None = None
        self._worker = worker
        self._beat = beat
        self._restart_files = RestartRequestAndStatusFiles(instance.folder)
        #: Held during a reload or a restart, which must not overlap with each other or with scaling.
        self._replacement_lock = asyncio.Lock()
        self._draining: dict[SupervisedProcess, asyncio.Task[None]] = {}
        self._since = time.time()
        self._supervised: list[SupervisedProcess] = []
        self._stopping = asyncio.Event()
        self._restart_announced = asyncio.Event()
        self._forced = False
        self._has_deadline = kill_timeout_s() < math.inf
        self._announcing: asyncio.Task[None] | None = None

    async def run(self) -> int:
        """Run until SIGINT, SIGTERM, SIGHUP or SIGQUIT.

        SIGQUIT also interrupts the running tasks. SIGINT during a shutdown kills the remaining processes.

        Returns:
            The companion's exit code if it failed. Otherwise `FINISHED`, or `FORCED` if a process had to be killed.

        Raises:
            CommandError: If the companion cannot be started (UP-016).
            SuperviseError: If the processes did not become ready for the companion (UP-017).
        """
        loop = asyncio.get_running_loop()
        handlers = {
            signal.SIGINT: self.stop,
            # A platform or a closing terminal may send these several times.
            signal.SIGTERM: self._stopping.set,
            signal.SIGHUP: self._stopping.set,
            signal.SIGQUIT: self._interrupt_tasks,
            signal.SIGURG: self._restart_announced.set,
        }
        for number, handler in handlers.items():
            loop.add_signal_handler(number, handler)
        try:
            self._restart_files.delete_stale_status()
            self._start_all_processes(self._processes)
            watchers = []
            if self._reload is not None:
                watchers.append(asyncio.create_task(self._reload_on_file_changes(self._reload)))
            if self._worker is not None:
                watchers.append(asyncio.create_task(self._handle_restart_requests()))
            if self._beat is not None:
                watchers.append(asyncio.create_task(self._start_beat_when_needed(self._beat)))
            companion_task = None
            if self._companion is not None:
                companion_task = asyncio.create_task(self._run_user_command_then_shut_down(self._companion))
            await self._stopping.wait()
            for watcher in watchers:
                watcher.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await watcher
            code = await self._shut_down()
            if self._companion is not None and companion_task is not None:
                await companion_task
                code = self._companion.exit_code or code
            return code
        finally:
            for number in handlers:
                loop.remove_signal_handler(number)
            for child in self._supervised:
                child.kill()

    def stop(self) -> None:
        """Start a graceful shutdown, or kill all processes if one is already in progress."""
        if not self._stopping.is_set():
            self._stopping.set()
            return
        if not self._forced:
            emit("supervise", "up.forced")
        self._forced = True
        if self._companion is not None:
            self._companion.kill()
        for child in self._supervised:
            child.kill()

    def _interrupt_tasks(self) -> None:
        self._stopping.set()
        for child in self._supervised:
            if child.process.kind == "worker":
                child.end_grace_period()

    def _start_all_processes(self, processes: Sequence[Process]) -> None:
        self._output.register_process_names([process.name for process in processes])
        before = Counter(child.process.pool for child in self._supervised)
        self._supervised = [self._create_supervised_process(process) for process in processes]
        autoscaler = self._get_autoscaler()
        if autoscaler is not None:
            for pool in autoscaler.pools:
                # Keep the number of workers across a reload, because the backlog has not changed.
                while len(self._non_draining_pool_workers(pool)) < min(before[pool.name], pool.max_replicas):
                    self._add_worker_to_autoscaled_pool(pool)
            self._scaling = asyncio.create_task(self._run_autoscaling(autoscaler))
        self._start_processes_and_log_when_ready(self._supervised)

    def _create_supervised_process(self, process: Process) -> SupervisedProcess:
        return SupervisedProcess(
            process,
            folder=self._folder,
            environ=self._environ,
            output=self._output,
            changed=self._write_state_file,
            deaths=DeathLog(self._instance.folder),
            hold=self._reload is not None,
        )

    async def _start_beat_when_needed(self, find_beat: Callable[[], Process | None]) -> None:
        def has_beat() -> bool:
            return any(child.process.kind == "beat" for child in self._supervised)

        while True:
            await asyncio.sleep(_BEAT_CHECK_EVERY_S)
            beat = None if has_beat() else await asyncio.wrap_future(start_call(find_beat))
            if beat is not None and not (has_beat() or self._replacement_lock.locked()):
                self._output.register_process_names([beat.name])
                self._supervised.append(child := self._create_supervised_process(beat))
                child.start()
                self._write_state_file()

    async def _run_autoscaling(self, autoscaler: AutoscaledPoolGroup) -> None:
        """Adjust the number of workers in the autoscaled pools every second, until cancelled."""
        autoscaler.watcher.start()
        try:
            while True:
                await asyncio.sleep(_SCALE_EVERY_S)
                for pool in autoscaler.pools:
                    self._scale_pool(pool, autoscaler)
        finally:
            autoscaler.watcher.stop()

    def _scale_pool(self, pool: AutoscaledPool, autoscaler: AutoscaledPoolGroup) -> None:
        if self._replacement_lock.locked():
            return
        workers = self._non_draining_pool_workers(pool)
        decision = pool.desired_worker_count(autoscaler.watcher, [child.process.name for child in workers])
        if decision is None:
            return
        # Draining workers count toward the maximum, because they still use the host's resources.
        leaving = sum(child.process.pool == pool.name for child in self._draining)
        target = min(decision.units, max(pool.max_replicas - leaving, len(workers)))
        for child in [self._add_worker_to_autoscaled_pool(pool) for _ in range(target - len(workers))]:
            child.start()
        for child in workers[target:]:
            self._draining[child] = asyncio.create_task(self._stop_worker_and_remove_it(child))
        if target != len(workers):
            emit(
                "supervise",
                "scale.workers",
                pool=pool.name,
                before=len(workers),
                workers=target,
                because=decision.reason,
            )
            self._write_state_file()

    def _non_draining_pool_workers(self, pool: AutoscaledPool) -> list[SupervisedProcess]:
        """Return a pool's workers that are not draining, oldest first."""
        return [
            supervised
            for supervised in self._supervised
            if supervised.process.pool == pool.name and supervised not in self._draining
        ]

    def _add_worker_to_autoscaled_pool(self, pool: AutoscaledPool) -> SupervisedProcess:
        child = self._create_supervised_process(
            pool.next_free_worker_spec([supervised.process.name for supervised in self._supervised])
        )
        self._output.register_process_names([child.process.name])
        self._supervised.append(child)
        return child

    async def _stop_worker_and_remove_it(self, child: SupervisedProcess) -> None:
        try:
            await child.stop()
        finally:
            self._draining.pop(child, None)
            self._supervised.remove(child)
            self._write_state_file()

    async def _stop_autoscaling(self) -> None:
        if self._scaling is not None:
            self._scaling.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._scaling
            self._scaling = None

    def _start_processes_and_log_when_ready(self, children: Sequence[SupervisedProcess]) -> None:
        for child in children:
            child.start()
        self._write_state_file()
        if self._announcing is not None:
            self._announcing.cancel()
        self._announcing = asyncio.create_task(self._log_when_all_processes_are_ready())

    def _write_state_file(self) -> None:
        states = tuple(child.state for child in self._supervised)
        state = SupervisorState(
            pid=os.getpid(),
            since=self._since,
            broker=self._broker,
            processes=states,
            folder=str(self._folder.absolute()),
        )
        try:
            self._instance.write_state_file(state)
        except OSError as error:
            # A full disk must not stop the processes. `celeriac status` shows stale data in the meantime.
            emit("supervise", "up.unpublished", error=error)

    async def _log_when_all_processes_are_ready(self) -> None:
        started = time.monotonic()
        await asyncio.gather(*(child.ready.wait() for child in self._supervised))
        emit(
            "supervise", "up.ready", count=len(self._supervised), seconds=f"{time.monotonic() - started:.1f}"
        )

    async def _run_user_command_then_shut_down(self, companion: ForegroundUserCommand) -> None:
        """Run the command of `celeriac up -- COMMAND` once all processes are ready, and shut down when it exits."""
        try:
            if await self._wait_until_all_ready():
                await companion.run()
        finally:
            if not self._stopping.is_set():
                self.stop()

    async def _wait_until_all_ready(self) -> bool:
        """Wait until every process is ready. Return False if a shutdown starts first.

        Raises:
            SuperviseError: If a process fails repeatedly or takes too long (UP-017).
        """
        deadline = time.monotonic() + READY_TIMEOUT.total_seconds()
        while waiting := [child for child in self._supervised if not child.ready.is_set()]:
            if self._stopping.is_set():
                return False
            failing = [
                child for child in waiting if child.restarts >= MAX_FAILED_STARTS or child.has_given_up
            ]
            if failing or time.monotonic() > deadline:
                raise self._processes_not_ready_error(failing or waiting)
            await asyncio.sleep(READY_POLL_INTERVAL.total_seconds())
        return not self._stopping.is_set()

    def _processes_not_ready_error(self, children: Sequence[SupervisedProcess]) -> SuperviseError:
        names = ", ".join(child.process.name for child in children)
        reasons = [
            f"\n  {child.process.name} printed:"
            + "".join(f"\n    {line}" for line in child.recent_error_output)
            for child in children
            if child.recent_error_output
        ]
        return SuperviseError(
            "UP-017",
            f"the command was not run, because these processes did not become ready: {names}{''.join(reasons)}",
            at=str(self._folder / ".celeriac" / "up.log"),
            fix="fix the errors that they report; the log file has their complete output",
        )

    async def _shut_down(self) -> int:
        if self._companion is not None:
            self._companion.terminate()
        if self._announcing is not None:
            self._announcing.cancel()
        emit("supervise", "up.stopping")
        await self._stop_autoscaling()
        finished = await self._stop_processes_in_shutdown_order(self._supervised)
        code = FINISHED if finished and not self._forced else FORCED
        emit("supervise", "up.stopped", how="cleanly" if code == FINISHED else "by force")
        return code

    async def _stop_processes_in_shutdown_order(self, children: Sequence[SupervisedProcess]) -> bool:
        """Stop processes in `DRAIN_ORDER`, and return whether all of them exited within their grace periods."""
        finished = True
        for kinds in self._shutdown_steps():
            # A draining worker is already being stopped.
            leaving = [
                task for supervised, task in self._draining.items() if supervised.process.kind in kinds
            ]
            staying = [
                supervised
                for supervised in children
                if supervised.process.kind in kinds and supervised not in self._draining
            ]
            ended = await asyncio.gather(*(supervised.stop() for supervised in staying))
            await asyncio.gather(*leaving)
            finished = finished and all(ended)
        return finished

    def _shutdown_steps(self) -> list[tuple[str, ...]]:
        """Return the kinds of process to stop together, in order."""
        if not self._has_deadline:
            return [(kind,) for kind in DRAIN_ORDER]
        # A worker measures the platform's deadline from its own signal, which must not wait for another process.
        after_workers = DRAIN_ORDER.index("worker") + 1
        return [DRAIN_ORDER[:after_workers], DRAIN_ORDER[after_workers:]]

    async def _reload_on_file_changes(self, reload: ReloadSettings) -> None:
        async for edited in watch_code_and_plan_changes(self._folder, reload.plan):
            processes: Sequence[Process] | None = None
            if edited == "plan":
                try:
                    processes = reload.processes()
                except CeleriacError as error:
                    emit("supervise", "up.edit_refused", error=error)
                    continue
            emit("supervise", "up.reloading", edited=edited)
            # Shield the reload, so that a shutdown never finds only some of the processes replaced.
            await asyncio.shield(asyncio.create_task(self._reload_under_lock(processes)))

    async def _reload_under_lock(self, processes: Sequence[Process] | None) -> None:
        async with self._replacement_lock:
            await self._reload_processes(processes)

    async def _reload_processes(self, processes: Sequence[Process] | None) -> None:
        if processes is not None:
            await self._stop_autoscaling()
            await self._stop_processes_in_shutdown_order(self._supervised)
            if not self._stopping.is_set():
                self._start_all_processes(processes)
            return
        # Services do not run the project's tasks. Restart one only if it is down,
        # because the previous code may have prevented it from starting.
        affected = [
            supervised
            for supervised in self._supervised
            if supervised not in self._draining
            and (supervised.process.kind == "worker" or supervised.state.pid is None)
        ]
        await self._stop_processes_in_shutdown_order(affected)
        if not self._stopping.is_set():
            self._start_processes_and_log_when_ready(affected)

    async def _handle_restart_requests(self) -> None:
        last_id = None
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._restart_announced.wait(), UNANNOUNCED_S)
            self._restart_announced.clear()
            request = self._restart_files.read_request()
            if request is None or request.id == last_id or request.supervisor_pid != os.getpid():
                continue
            last_id, status = request.id, RestartStatus(id=request.id)
            self._write_restart_status(status)
            async with self._replacement_lock:
                status.error = await self._replace_workers_one_at_a_time(request, status)
            if status.error:
                emit("supervise", "restart.failed", error=status.error)
            status.is_finished = True
            self._write_restart_status(status)

    async def _replace_workers_one_at_a_time(self, request: RestartRequest, status: RestartStatus) -> str:
        """Replace the requested workers one at a time. Return the reason for a failure, or ""."""
        workers = [
            worker
            for worker in self._supervised
            if worker.process.pool is not None
            and request.pool in (None, worker.process.pool)
            and worker not in self._draining
        ]
        for old in workers:
            if self._restart_files.read_request() != request:
                return "`celeriac restart` was interrupted."
            new = self._add_replacement_worker(old)
            names = {"new": new.process.name, "old": old.process.name}
            emit("supervise", "restart.starting", **names)
            self._write_restart_status(status, "starting {new} to replace {old}".format(**names))
            new.start()
            problem = await self._wait_until_worker_is_stable(new, request)
            leaving = new if problem else old
            self._draining[leaving] = asyncio.create_task(self._stop_worker_and_remove_it(leaving))
            # If `up` is stopped now, it must wait for this drain instead of cancelling it.
            await asyncio.shield(self._draining[leaving])
            if problem:
                output = "".join(f"\n    {line}" for line in new.recent_error_output)
                return f"{new.process.name} {problem}, so {old.process.name} was not replaced.{output}"
            emit("supervise", "restart.replaced", **names)
            self._write_restart_status(status, "{new} has replaced {old}".format(**names))
        return ""

    def _add_replacement_worker(self, old: SupervisedProcess) -> SupervisedProcess:
        """Add a worker to the pool of `old`. It gets the lowest free number, because node names must be unique."""
        assert self._worker is not None
        assert old.process.pool is not None
        taken = {other.process.name for other in self._supervised} | self._read_worker_heartbeats().keys()
        candidates = (self._worker(old.process.pool, replica) for replica in count(1))
        new = self._create_supervised_process(
            next(process for process in candidates if process.name not in taken)
        )
        self._output.register_process_names([new.process.name])
        self._supervised.append(new)
        return new

    async def _wait_until_worker_is_stable(self, worker: SupervisedProcess, request: RestartRequest) -> str:
        """Wait until a worker has been ready for the request's delay. Return the reason for a failure, or ""."""
        deadline = time.monotonic() + request.timeout_s
        ready_since: float | None = None
        while not worker.exits:
            now = time.monotonic()
            beat = self._read_worker_heartbeats().get(worker.process.name)
            problem = heartbeats.readiness_problem(beat) if beat else ""
            if worker.ready.is_set() and not problem:
                ready_since = now if ready_since is None else ready_since
                if now - ready_since >= request.delay_s:
                    return ""
            elif now > deadline:
                return f"was not ready after {request.timeout_s:g}s" + (f" ({problem})" if problem else "")
            else:
                ready_since = None
            await asyncio.sleep(POLL_S)
        return "exited"

    def _read_worker_heartbeats(self) -> dict[str, heartbeats.Heartbeat]:
        """Return the heartbeats of the project's running workers, by process name."""
        beats = heartbeats.read_all(str(self._instance.folder / "workers"))
        return {beat.name.partition("@")[0]: beat for beat in beats if beat.alive}

    def _write_restart_status(self, status: RestartStatus, *messages: str) -> None:
        status.messages += messages
        try:
            self._restart_files.write_status(status)
        except OSError as error:
            emit("supervise", "up.unpublished", error=error)
