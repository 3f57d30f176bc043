"""The parent's Celery pool, which starts slots, enforces their time limits and recovers from their crashes."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import wait
from typing import Any

from billiard.common import REMAP_SIGTERM
from celery import signals
from celery.concurrency.base import BasePool
from celery.utils.log import get_logger
from celery.worker import state

from celeriac.errors import AppError
from celeriac.plan.brokers import connection_capabilities
from celeriac.pools.forking import configure_fork_start_method
from celeriac.pools.processes.child import RECYCLE_EXIT_CODE
from celeriac.pools.processes.lease_renewer import SlotLeaseRenewer
from celeriac.pools.processes.mirror import WorkerStateMirror
from celeriac.pools.processes.recovery import DeadSlot, recover_dead_slot_messages
from celeriac.pools.processes.slot import SlotProcessHandle
from celeriac.pools.processes.slot_forker import SlotProcessForker
from celeriac.pools.processes.slot_memory import SlotHealth
from celeriac.stores.loops import BackgroundLoop

#: How often time limits are checked, which determines their precision.
_WATCH_EVERY_S = 0.05
#: How often to poll for exited slots, in addition to watching their sentinels.
_MAINTAIN_EVERY_S = 0.25
#: If a slot crashes this soon after starting, its replacement is delayed with exponential backoff.
_EARLY_CRASH_S, _FIRST_PAUSE_S, _MAX_PAUSE_S = 2.0, 0.1, 10.0
#: How long idle slots have to exit cleanly during a cold shutdown.
_IDLE_EXIT_TIMEOUT_S = 0.5
#: How long a stopping worker keeps trying to recover a dead slot's tasks while the broker is unavailable.
_RECOVERY_TIMEOUT_S = 5.0
#: How long a recycled slot still counts as ready while its new process connects.
_RECYCLE_S = 10.0

logger = get_logger(__name__)


class TaskPool(BasePool):
    """A pool with one process per slot. Slots consume their own tasks, so `apply_async` is never called."""

    limit: int
    signal_safe = False
    #: The function with which `celeriac.app` derives the parent's consumer class from the worker's.
    casting = "celeriac.pools.processes.consumer_classes:build_parent_consumer_class"

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._hostname = str(options["initargs"][1])
        self.slots: list[SlotProcessHandle] = []
        self.mirror = WorkerStateMirror(self.app, self._hostname)
        self._starter = SlotProcessForker(self.app, self._hostname, self.options)
        self.is_stopping = False
        self._is_killing_slots = False
        self._is_cold_shutdown_waiting = False
        self._unrecovered_slots: list[DeadSlot] = []
        self._consumer: Any = None
        self._hub: Any = None
        self._has_logged_error = False
        self._watchdog = BackgroundLoop(
            "time-limits", self._enforce_time_limits_and_detect_shutdown, _WATCH_EVERY_S
        )
        self._lease_keeper = SlotLeaseRenewer(self.app, lambda: self.slots)
        self._next_start_at = 0.0
        self._pause_s = _FIRST_PAUSE_S
        self._handlers: tuple[Any, ...] = ()
        #: The monotonic time at which Celery started a cold shutdown.
        self._cold_shutdown_since: float | None = None

    # Celery's pool interface.

    def on_start(self) -> None:
        """Import the modules that the slots need, and fork the slots."""
        configure_fork_start_method()
        self._starter.preload_before_fork()
        self._start_missing_slots()
        self._handlers = _current_shutdown_signal_handlers()
        self._watchdog.start()
        self._lease_keeper.start()

    def on_close(self) -> None:
        """Tell the slots to finish their current tasks and exit."""
        self.is_stopping = True
        for slot in self.slots:
            slot.stop()

    def on_stop(self) -> None:
        """Wait for all slots to exit. The supervisor enforces the time limit for stopping."""
        self._is_cold_shutdown_waiting = False
        self.on_close()
        if state.should_terminate is not None and state.should_terminate is not False:
            self._cancel_tasks_after_shutdown_grace_period()
        self._wait_for_all_slots_to_exit()

    def on_terminate(self) -> None:
        """Kill all slots. Their tasks are requeued without counting as crashes."""
        self._is_cold_shutdown_waiting = False
        self.on_close()
        exit_deadline = time.monotonic() + _IDLE_EXIT_TIMEOUT_S
        while any(slot.current_run() is None for slot in self.slots) and time.monotonic() < exit_deadline:
            self._wait_for_any_slot_exit()
            self.recover_and_replace_dead_slots()
        self._is_killing_slots = True
        for slot in self.slots:
            slot.send_signal(signal.SIGKILL)
        self._wait_for_all_slots_to_exit()

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        """Do nothing. `SlotTaskRequestProxy.terminate` signals the slot directly."""

    def restart(self) -> None:
        """Replace each slot after its current task."""
        for slot in self.slots:
            slot.restart()

    def grow(self, n: int = 1) -> None:
        """Add slots."""
        self.limit += n
        self._start_missing_slots()

    def shrink(self, n: int = 1) -> None:
        """Remove slots, idle ones first. A busy slot finishes its task before it exits."""
        staying = [slot for slot in self.slots if not slot.is_retiring]
        n = min(n, len(staying) - 1)
        self.limit -= max(n, 0)
        # The first slot stays, because it consumes the broadcast queues.
        staying.sort(key=lambda slot: (slot.number == 1, slot.current_run() is not None, -slot.number))
        for slot in staying[: max(n, 0)]:
            slot.stop()

    @property
    def info(self) -> dict[str, Any]:
        options = self.options
        return {
            **super().info,
            "processes": [slot.pid for slot in self.slots],
            "max-tasks-per-child": options.get("maxtasksperchild") or "N/A",
            "put-guarded-by-semaphore": False,
            "timeouts": (options.get("soft_timeout") or 0, options.get("timeout") or 0),
        }

    @property
    def consumers(self) -> int:
        """The number of broker consumers that this worker has. The autoscaler uses it."""
        return max(len(self.slots), 1)

    @property
    def not_ready_reason(self) -> str:
        """Why none of the slots can consume, or "" if one can. The worker's heartbeat reports it."""
        reasons = [_slot_not_ready_reason(slot) for slot in list(self.slots)]
        return reasons[0] if reasons and all(reasons) else ""

    @property
    def failures(self) -> list[str]:
        """The background loops that have died or stalled in a slot. The worker's heartbeat reports them."""
        reports = ((slot, slot.memory.read_health()) for slot in list(self.slots))
        return [
            f"{health.failure} in slot {slot.number}"
            for slot, health in reports
            if health.failure and health.pid == slot.pid
        ]

    # The interface for the parent's consumer.

    def set_consumer(self, consumer: Any) -> None:
        """Store a reference to the parent's consumer."""
        self._consumer = consumer

    def require_supported_broker(self, connection: Any) -> None:
        """Check that the broker allows the parent to settle a dead slot's messages.

        Raises:
            AppError: If it does not (APP-060).
        """
        if not connection_capabilities(connection).settles_for_slots:
            raise AppError(
                "APP-060",
                f"the processes executor does not support the broker {connection.as_uri()}",
                known=["sqlite://", "redis://", "rediss://", "sentinel://", "amqp://"],
                fix='write executor = "prefork" for this pool',
            )

    def monitor_slots_from_event_loop(self, hub: Any) -> None:
        """Monitor the slots from the parent's event loop. This is called again after each reconnection."""
        self._hub = hub
        hub.call_repeatedly(_MAINTAIN_EVERY_S, self.recover_and_replace_dead_slots)
        for slot in self.slots:
            self._watch_for_slot_exit(slot)
        if state.revoked:
            # The mingle step may have received revocations after the slots were forked.
            revoked: Any = state.revoked
            self.send_command_to_all_slots("revoke", task_ids=list(revoked))

    def let_slots_run_tasks(self) -> None:
        """Tell the slots that the worker has finished starting."""
        self._starter.is_worker_ready = True
        self.send_command_to_all_slots("ready")

    def send_command_to_all_slots(self, command: str, **arguments: Any) -> None:
        """Send a command to all slots."""
        for slot in self.slots:
            slot.send_command(command, **arguments)

    def refresh_worker_state(self) -> None:
        """Query the slots and update Celery's worker state."""
        self.mirror.refresh_from_slots(self.slots)

    def recover_and_replace_dead_slots(self) -> None:
        """Recover the tasks of dead slots, start replacements, and update Celery's worker state."""
        for slot in list(self.slots):
            if slot.process is None:
                continue
            slot.receive_file_descriptors()
            if slot.exit_code() is not None:
                self._on_slot_exit(slot)
            else:
                self._kill_if_stuck_at_startup(slot)
                # This thread has already handled the worker's own copy of a signal that went to its process group.
                if state.should_stop is None and state.should_terminate is None and not REMAP_SIGTERM:
                    slot.terminate_if_sent_external_sigterm()
        self._recover_dead_slots()
        if not self.is_stopping:
            self._start_missing_slots()
        self.mirror.update_from_shared_memory(self.slots)

    # Starting slots.

    def _start_missing_slots(self) -> None:
        while not self.is_stopping and time.monotonic() >= self._next_start_at:
            empty = next(
                (item for item in self.slots if item.process is None and not item.is_unsettled), None
            )
            if empty is None:
                if len([slot for slot in self.slots if not slot.is_retiring]) >= self.limit:
                    return
                numbers = {slot.number for slot in self.slots}
                number = next(item for item in range(1, len(numbers) + 2) if item not in numbers)
                empty = SlotProcessHandle(number, sorted(self.app.tasks))
                self.slots.append(empty)
            self._start_slot(empty)

    def _start_slot(self, slot: SlotProcessHandle) -> None:
        others = [other for other in self.slots if other is not slot]
        signals.worker_before_create_process.send(sender=self)
        self._starter.start(slot, others=others, consumer=self._consumer, hub=self._hub)
        self._watch_for_slot_exit(slot)

    def _kill_if_stuck_at_startup(self, slot: SlotProcessHandle) -> None:
        timeout_s = self.app.conf.worker_proc_alive_timeout
        if not slot.memory.is_initialized and time.monotonic() - slot.started_at > timeout_s:
            logger.error(
                "Slot-%d did not start within worker_proc_alive_timeout (%s s)", slot.number, timeout_s
            )
            slot.send_signal(signal.SIGKILL)

    def _watch_for_slot_exit(self, slot: SlotProcessHandle) -> None:
        """Make the event loop check the slots as soon as this slot's process exits."""
        if self._hub is None or slot.process is None or slot.process.exitcode is not None:
            return
        hub, sentinel = self._hub, slot.process.sentinel

        def on_process_exit() -> None:
            hub.remove_reader(sentinel)
            self.recover_and_replace_dead_slots()

        hub.add_reader(sentinel, on_process_exit)

    # Handling exits.

    def _on_slot_exit(self, slot: SlotProcessHandle) -> None:
        code, run = slot.exit_code() or 0, slot.current_run()
        slot.receive_file_descriptors()
        consumer, termination = slot.memory.read_consumer_id(), slot.order
        if self._hub is not None:
            with suppress(Exception):
                self._hub.remove_reader(slot.process.sentinel)
        slot.close_pipes_and_forget_process()
        if code in (0, RECYCLE_EXIT_CODE):
            self._pause_s = _FIRST_PAUSE_S
            self._clean_up_exited_slot(slot)
            return
        slot.memory.write_health(SlotHealth())
        if run is None or termination is None:
            logger.error(
                "Slot-%d (process %d) exited with %s", slot.number, slot.pid, _describe_exit_code(code)
            )
        if termination is None and time.monotonic() - slot.started_at < _EARLY_CRASH_S:
            self._next_start_at = time.monotonic() + self._pause_s
            self._pause_s = min(self._pause_s * 2, _MAX_PAUSE_S)
        slot.is_unsettled = True
        self._unrecovered_slots.append(
            DeadSlot(slot, slot.pid, code, run, consumer, termination, self._is_killing_slots)
        )

    def _clean_up_exited_slot(self, slot: SlotProcessHandle) -> None:
        slot.is_unsettled = False
        slot.release_broker_resources()
        if slot.is_retiring or self.is_stopping:
            self.slots.remove(slot)
            self.mirror.keep_task_counts_of_removed_slot(slot)
            slot.close()

    def _recover_dead_slots(self) -> None:
        while self._unrecovered_slots:
            dead = self._unrecovered_slots[0]
            try:
                recover_dead_slot_messages(self.app, self._hostname, self._consumer, dead)
            except Exception as error:  # retry until the broker is available again
                if not self._has_logged_error:
                    logger.warning(
                        "cannot recover the tasks of Slot-%d yet; retrying: %r", dead.slot.number, error
                    )
                self._has_logged_error = True
                return
            self._has_logged_error = False
            self._unrecovered_slots.pop(0)
            self._clean_up_exited_slot(dead.slot)

    # Time limits and shutdown.

    def _enforce_time_limits_and_detect_shutdown(self) -> None:
        now = time.monotonic()
        for slot in list(self.slots):
            slot.enforce_time_limits(now)
            if slot.request_flush_if_task_is_slow(now):
                self._lease_keeper.wake()
        if not self.is_stopping and _current_shutdown_signal_handlers() != self._handlers:
            # Celery is waiting in a signal handler and will then cancel the running tasks, so start no new ones.
            self._cold_shutdown_since = now
            self.on_close()
            self._is_cold_shutdown_waiting = True
        if self._is_cold_shutdown_waiting:
            # The event loop is blocked, and Celery needs an up-to-date list of the tasks to cancel.
            self.mirror.update_from_shared_memory(self.slots)

    def _wait_for_any_slot_exit(self) -> None:
        wait([slot.process.sentinel for slot in self.slots if slot.process is not None], _WATCH_EVERY_S)

    def _cancel_tasks_after_shutdown_grace_period(self) -> None:
        """Cancel the tasks that outlast the grace period of a cold shutdown.

        Celery has already cancelled the tasks that it knew about, but may have missed one that had only just started.
        """
        now = time.monotonic()
        give_up_at = (self._cold_shutdown_since or now) + self.app.conf.worker_soft_shutdown_timeout
        while any(slot.current_run() is not None for slot in self.slots) and time.monotonic() < give_up_at:
            self._wait_for_any_slot_exit()
            self.recover_and_replace_dead_slots()
        self.mirror.update_from_shared_memory(self.slots)
        self.mirror.cancel_running_tasks(self)

    def _wait_for_all_slots_to_exit(self) -> None:
        """Wait for the remaining slots to exit, and recover their tasks."""
        while any(slot.process is not None for slot in self.slots):
            self._wait_for_any_slot_exit()
            self.recover_and_replace_dead_slots()
        give_up_at = time.monotonic() + _RECOVERY_TIMEOUT_S
        while self._unrecovered_slots and time.monotonic() < give_up_at:
            self._recover_dead_slots()
            time.sleep(_WATCH_EVERY_S)
        self._watchdog.stop()
        self._lease_keeper.stop()


def _slot_not_ready_reason(slot: SlotProcessHandle) -> str:
    health = slot.memory.read_health()
    is_recycling = health.pid and time.monotonic() - slot.started_at < _RECYCLE_S
    if health.pid == slot.pid or is_recycling:
        return health.not_ready_reason
    return "its slots have not started to consume"


def _current_shutdown_signal_handlers() -> tuple[Callable[..., Any] | int | None, ...]:
    """Return the SIGQUIT and SIGINT handlers. Celery replaces them when a cold shutdown starts."""
    return signal.getsignal(signal.SIGQUIT), signal.getsignal(signal.SIGINT)


def _describe_exit_code(code: int) -> str:
    return f"signal {-code}" if code < 0 else f"exit code {code}"
