"""The heartbeat file that a worker writes for health checks.

The worker's event loop writes it every second, so a blocked loop makes the heartbeat stale. Before the solo executor
runs a task in the loop, it records how long that may take. While the broker is unavailable, the phase is "connecting",
which does not count as hung.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, override

import msgspec
from celery import Celery, bootsteps, signals
lazy from celery.concurrency.solo import TaskPool as SoloPool
lazy from celery.worker import state

from celeriac.events import emit
from celeriac.lazy_names import loaded_names
from celeriac.observe.vitals import Vitals, VitalsMonitor, decode_vitals
from celeriac.plan import Plan
from celeriac.system import private_files
from celeriac.system.death_log import HEARTBEATS_FOLDER, DeathLog
from celeriac.system.locks import lock_file_for_this_process
from celeriac.system.loops import describe_dead_or_stalled_loops
from celeriac.system.pool_process import SLOT
from celeriac.transports.driver import transport_extensions_or_default
from celeriac_probe import heartbeats

__dir__ = loaded_names(globals())

BEAT_EVERY_S = 1.0
#: How long a solo task without a time limit may block the loop before the worker counts as hung.
LONGEST_TASK_S = 3600.0
#: Extra time allowed, so that consecutive short tasks do not each need a write.
_EXTRA_ALLOWANCE_S = 1.0
#: The age at which the heartbeat file of a dead worker is deleted.
_DELETE_AFTER_S = 3600.0


class HeartbeatFile:
    """This process's heartbeat file, which stays locked until the process exits.

    Raises:
        OSError: If the file cannot be created.
    """

    def __init__(self, folder: Path, worker: str) -> None:
        private_files.make_private_folder(folder)
        self.path = folder / heartbeats.file_name(worker)
        draft = folder / f".{self.path.name}.{os.getpid()}"
        descriptor = private_files.open_private_file(draft, os.O_RDWR | os.O_TRUNC)
        try:
            # Lock the file before renaming it, so that it never appears to belong to a dead worker.
            lock_file_for_this_process(descriptor)
            self._descriptor = descriptor
            self._pid, self._began = os.getpid(), time.monotonic()
            self.phase = heartbeats.STARTING
            self.slots = self.busy = self.ended = 0
            self.not_ready_reason = ""
            self.slot_failures: list[str] = []
            self.vitals = b""
            #: The time until which the loop may be blocked by a task, or 0.0.
            self.excused_until = 0.0
            self.write_heartbeat()
            draft.rename(self.path)
        except OSError:
            os.close(descriptor)
            draft.unlink(missing_ok=True)
            raise
        heartbeats.own[str(self.path)] = descriptor

    def write_heartbeat(self, *, excused_s: float = 0.0) -> None:
        """Write a heartbeat. `excused_s` is how long the loop may be blocked before the next one."""
        now = time.monotonic()
        self.excused_until = now + excused_s if excused_s else 0.0
        record = heartbeats.encode_heartbeat(
            self._pid,
            self.phase,
            self.slots,
            self.busy,
            self._began,
            now,
            self.excused_until,
            self.ended,
            failure="; ".join([*describe_dead_or_stalled_loops(), *self.slot_failures]),
            not_ready_reason=self.not_ready_reason,
            vitals=self.vitals,
        )
        os.pwrite(self._descriptor, record, 0)

    def remove(self) -> None:
        """Delete the file after a clean shutdown."""
        heartbeats.own.pop(str(self.path), None)
        try:
            if self.path.stat().st_ino == os.fstat(self._descriptor).st_ino:
                self.path.unlink()
        except FileNotFoundError:
            pass  # the directory was cleared
        os.close(self._descriptor)


def _create_heartbeat_file(folder: Path, worker: str) -> HeartbeatFile:
    try:
        return HeartbeatFile(folder, worker)
    except OSError:
        for substitute in heartbeats.substitute_folders(str(folder)):
            with suppress(OSError):
                private_files.make_private_folder(Path(substitute))
                if heartbeats.is_own_folder(substitute):
                    return HeartbeatFile(Path(substitute), worker)
        raise


class WorkerHeartbeat:
    """Updates the heartbeat file as the worker starts, runs and stops."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file: HeartbeatFile | None = None
        self._pid = 0
        self._worker: Any = None
        self._monitor = VitalsMonitor()
        #: Describes the plan's tasks that this worker cannot run. It is not ready while there are any.
        self.missing_tasks = ""

    def connect_signals(self) -> None:
        """Connect to Celery's worker lifecycle signals."""
        for signal, receiver in (
            (signals.worker_init, self.create_file_on_worker_init),
            (signals.worker_shutting_down, self.record_stopping_phase),
            (signals.worker_shutdown, self.remove_file_on_shutdown),
        ):
            signal.connect(
                receiver, weak=False, dispatch_uid=f"celeriac.observe.heartbeat:{receiver.__name__}"
            )

    def create_file_on_worker_init(self, sender: Any, **_: Any) -> None:
        """Create the heartbeat file."""
        self._worker, self._pid = sender, os.getpid()
        DeathLog(self._folder.parent).add_predecessor(sender.hostname)
        try:
            self._file = _create_heartbeat_file(self._folder, sender.hostname)
        except OSError as error:
            emit("observe", "pulse.unwritten", path=self._folder, error=error)
        else:
            remove_stale_heartbeat_files(self._file.path.parent)

    def write_heartbeat(self, phase: int | None = None) -> None:
        """Write a heartbeat with the current slot usage, and optionally a new phase."""
        if self._file is None:
            return
        self._file.phase = self._file.phase if phase is None else phase
        pool = getattr(self._worker, "pool", None)
        self._file.slots = int(getattr(pool, "num_processes", None) or 0)
        self._file.slot_failures = getattr(pool, "failures", [])
        self._file.busy = len(state.active_requests)
        self._file.ended = max(sum(state.total_count.values()) - self._file.busy, 0)
        self._file.write_heartbeat()

    def write_periodic_heartbeat(self, *, is_connected: bool, not_ready_reason: str = "") -> None:
        """Write a heartbeat if the broker is connected. Otherwise, switch to the "connecting" phase."""
        if self._file is None:
            return
        self._file.not_ready_reason = self.missing_tasks or not_ready_reason
        vitals = self.measure_vitals()
        self._file.vitals = b"" if vitals is None else msgspec.json.encode(vitals)
        if is_connected:
            self.write_heartbeat(heartbeats.RUNNING if self._file.phase == heartbeats.CONNECTING else None)
        elif self._file.phase == heartbeats.RUNNING:
            self.write_heartbeat(heartbeats.CONNECTING)

    def measure_vitals(self) -> Vitals | None:
        """Return the worker's vitals, or None if they cannot be read at this moment."""
        try:
            return self._monitor.measure(self._worker, list(state.active_requests), dict(state.total_count))
        except (
            Exception
        ):  # Other threads change these collections, and a pool that is stopping has no processes.
            return None

    def extend_deadline_during_solo_tasks(self, consumer: Any) -> None:
        """Wrap a solo consumer, so that it records how long each task may block the event loop."""
        run = consumer.on_task_request

        def extend_deadline_and_run_task(request: Any) -> None:
            file = self._file
            if file is not None:
                limit_s = request.time_limits[0] or request.task.time_limit or self._worker.time_limit
                limit_s = limit_s or LONGEST_TASK_S
                if file.excused_until < time.monotonic() + limit_s:
                    if not file.excused_until:
                        consumer.call_soon(self.write_heartbeat)  # this heartbeat clears the allowance
                    file.busy = 1
                    file.write_heartbeat(excused_s=limit_s + _EXTRA_ALLOWANCE_S)
            run(request)

        consumer.on_task_request = extend_deadline_and_run_task

    def record_stopping_phase(self, **_: Any) -> None:
        """Record that the worker is shutting down."""
        if self._is_worker_main_process():
            self.write_heartbeat(heartbeats.STOPPING)

    def remove_file_on_shutdown(self, **_: Any) -> None:
        """Remove the file when the worker has ended."""
        if self._file is not None and self._is_worker_main_process():
            self._file.remove()
            self._file = None

    def _is_worker_main_process(self) -> bool:
        # A forked slot inherits this object, but is not the worker.
        return self._pid == os.getpid()


class HeartbeatStep(bootsteps.StartStopStep):
    """A consumer bootstep that writes a heartbeat every second while the consumer is connected."""

    requires: Any = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        self._timer: Any = None
        self._is_closing = False
        if isinstance(consumer.pool, SoloPool):
            consumer.app.celeriac_heart.extend_deadline_during_solo_tasks(consumer)

    @override
    def start(self, consumer: Any) -> None:
        """Start the heartbeat timer."""
        heartbeat: WorkerHeartbeat = consumer.app.celeriac_heart
        heartbeat.write_heartbeat(heartbeats.CONNECTING)

        def on_heartbeat_timer() -> None:
            # Celeriac's transports reconnect internally, so this step keeps running during an outage.
            transport = transport_extensions_or_default(consumer.connection and consumer.connection.transport)
            heartbeat.write_periodic_heartbeat(
                is_connected=transport.reaches_server,
                not_ready_reason=transport.not_ready_reason
                or getattr(consumer.pool, "not_ready_reason", "")
                or ("cannot store results" if SLOT.is_waiting_for_result_store else ""),
            )

        on_heartbeat_timer()

        # Run it in the event loop. The timer may be a separate thread that continues while the loop is blocked.
        self._timer = consumer.timer.call_repeatedly(BEAT_EVERY_S, consumer.call_soon, (on_heartbeat_timer,))

    @override
    def close(self, consumer: Any) -> None:
        """Note a shutdown. One that was requested by remote control sends no signal."""
        self._is_closing = True

    @override
    def stop(self, consumer: Any) -> None:
        """Record that the worker is reconnecting or shutting down."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        heartbeat: WorkerHeartbeat = consumer.app.celeriac_heart
        heartbeat.write_heartbeat(
            heartbeats.STOPPING
            if self._is_closing or state.should_stop is not None
            else heartbeats.CONNECTING
        )


def install_heartbeat(app: Celery, folder: Path) -> None:
    """Make each of the app's workers write a heartbeat file in `folder`."""
    heartbeat = WorkerHeartbeat(folder)
    heartbeat.connect_signals()
    bound: Any = app
    bound.celeriac_heart = heartbeat
    app.steps["consumer"].add(HeartbeatStep)


def remove_stale_heartbeat_files(folder: Path) -> None:
    """Delete the heartbeat files of workers that died long ago and were not started again."""
    for heartbeat in heartbeats.read_all(str(folder)):
        if not heartbeat.alive and heartbeat.beat_age_s > _DELETE_AFTER_S:
            (folder / heartbeats.file_name(heartbeat.name)).unlink(missing_ok=True)


def heartbeats_folder(plan: Plan) -> Path:
    """Return the folder of the heartbeat files of all workers on this host."""
    return plan.state_folder.absolute() / HEARTBEATS_FOLDER


class WorkerHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The health of one worker on this host.

    Attributes:
        name: The node name, such as "web-1@host".
        phase: "starting", "running", "connecting" or "stopping".
        slots: The number of tasks that it can run concurrently.
        busy: The number of running tasks.
        beat_age_s: The time since its last heartbeat.
        trouble: Why it fails the liveness check, or "".
        not_ready_reason: Why a running worker cannot consume, or "".
        vitals: Its running tasks and its memory, if it is alive and reports them.
    """

    name: str
    phase: str
    slots: int
    busy: int
    beat_age_s: float
    trouble: str
    not_ready_reason: str = ""
    vitals: Vitals | None = None

    @property
    def is_up(self) -> bool:
        """Whether the worker is ready to run tasks."""
        is_running = self.phase == heartbeats.PHASES[heartbeats.RUNNING]
        return is_running and not self.trouble and not self.not_ready_reason


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The response of `/health/celery`.

    Attributes:
        workers: The number of ready workers.
        active_tasks: The number of tasks that they are running.
        healthy: Whether at least one worker is ready and none fails the liveness check.
    """

    workers: int
    active_tasks: int
    healthy: bool


def read_worker_health(folder: Path) -> list[WorkerHealth]:
    """Return the health of each worker that has a heartbeat file in `folder`, sorted by name."""
    return [
        WorkerHealth(
            name=heartbeat.name,
            phase=heartbeats.PHASES[heartbeat.phase],
            slots=heartbeat.slots,
            busy=heartbeat.busy,
            beat_age_s=heartbeat.beat_age_s,
            trouble=heartbeats.liveness_problem(heartbeat),
            not_ready_reason=heartbeat.not_ready_reason,
            vitals=decode_vitals(heartbeat.vitals) if heartbeat.alive else None,
        )
        for heartbeat in heartbeats.read_all(str(folder))
    ]


def summarize_health(workers: list[WorkerHealth]) -> Health:
    """Summarize the health of several workers."""
    up = [worker for worker in workers if worker.is_up]
    return Health(
        workers=len(up),
        active_tasks=sum(worker.busy for worker in up),
        healthy=bool(up) and not any(worker.trouble for worker in workers),
    )
