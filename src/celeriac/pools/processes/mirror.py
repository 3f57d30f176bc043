"""Copies the slots' tasks into Celery's worker state in the parent, for inspection commands and heartbeats."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from celery.platforms import signals
from celery.worker import state

from celeriac.pools.processes.slot import SlotProcessHandle, TerminationRequest
from celeriac.pools.processes.slot_memory import RunningTaskRecord

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.pools.processes.pool import TaskPool

#: How long to wait for the slots' replies. A task that holds the GIL prevents a reply.
_TIMEOUT_S = 0.4


class SlotTaskRequestProxy:
    """Represents a slot's task as a request, for Celery's control commands. `run` is None until the task starts."""

    acknowledged = False
    eta = None

    def __init__(
        self, app: Celery, slot: SlotProcessHandle, info: dict[str, Any], run: RunningTaskRecord | None
    ) -> None:
        self._slot, self._run, self._info = slot, run, info
        self.id, self.name = str(info["id"]), str(info["name"])
        self.task = self.type = app.tasks.get(self.name)
        self.time_start = run.began if run is not None else None
        self.worker_pid = slot.pid
        self.stamps: dict[str, Any] = info.get("stamps") or {}

    def info(self, safe: bool = False) -> dict[str, Any]:
        """Describe the task in the format of `celery inspect`."""
        return {key: value for key, value in self._info.items() if key != "stamps"}

    def terminate(self, pool: TaskPool, signal: Any = None) -> None:
        """Terminate the task if it is running. A slot discards a revoked task that has not started."""
        number = signals.signum(signal or "SIGTERM")
        if self._run is None:
            return
        if number == signals.signum("SIGUSR1"):
            self._slot.raise_soft_time_limit_in_task(self._run.number)
        else:
            self._slot.terminate_running_task(TerminationRequest(self._run.number, "revoked", number), number)

    def cancel(self, pool: TaskPool, signal: Any = None, emit_retry: bool = True) -> None:
        """Terminate the task if the worker is shutting down, but not if only the parent has lost its connection."""
        if self._run is not None and pool.is_stopping:
            self._slot.terminate_running_task(
                TerminationRequest(self._run.number, "cancelled"), signals.signum("SIGTERM")
            )


class WorkerStateMirror:
    """Keeps Celery's worker state in the parent consistent with the slots."""

    def __init__(self, app: Celery, hostname: str) -> None:
        self._app, self._hostname = app, hostname
        self._requests: list[SlotTaskRequestProxy] = []
        self._known: dict[int, dict[str, Any]] = {}
        self.scheduled: list[dict[str, Any]] = []
        self._removed_counts: dict[str, int] = {}

    def update_from_shared_memory(self, slots: Iterable[SlotProcessHandle]) -> None:
        """Update the running tasks and the counters from shared memory, without querying the slots."""
        slots = list(slots)
        active = [
            SlotTaskRequestProxy(self._app, slot, self._task_info_from_shared_memory(slot, run), run)
            for slot in slots
            if (run := slot.current_run()) is not None
        ]
        self._replace_celery_worker_state(active, [], slots)

    def refresh_from_slots(self, slots: Iterable[SlotProcessHandle]) -> None:
        """Query the slots for their tasks. For a slot that does not reply, use its shared memory."""
        slots = list(slots)
        deadline = time.monotonic() + _TIMEOUT_S
        for slot in slots:
            slot.request_task_list()
        active, reserved, scheduled = [], [], []
        for slot in slots:
            reply = slot.receive_task_list(deadline)
            run = slot.current_run()
            if run is not None:
                infos = reply["active"] if reply is not None else []
                info = next(
                    (info for info in infos if info["id"] == run.task_id),
                    self._task_info_from_shared_memory(slot, run),
                )
                active.append(SlotTaskRequestProxy(self._app, slot, {**info, "worker_pid": slot.pid}, run))
            if reply is not None:
                reserved += [SlotTaskRequestProxy(self._app, slot, info, None) for info in reply["reserved"]]
                scheduled += reply["scheduled"]
        self.scheduled = scheduled
        self._replace_celery_worker_state(active, reserved, slots)

    def cancel_running_tasks(self, pool: TaskPool) -> None:
        """Cancel all tasks that were running at the last update."""
        for request in self._requests:
            request.cancel(pool)

    def keep_task_counts_of_removed_slot(self, slot: SlotProcessHandle) -> None:
        """Keep the counters of a slot that is being removed."""
        for name, count in slot.memory.task_start_counts().items():
            self._removed_counts[name] = self._removed_counts.get(name, 0) + count

    def _replace_celery_worker_state(
        self,
        active: list[SlotTaskRequestProxy],
        reserved: list[SlotTaskRequestProxy],
        slots: list[SlotProcessHandle],
    ) -> None:
        requests = [*active, *reserved]
        state.requests.clear()
        state.requests.update((request.id, request) for request in requests)
        for request_set, current in (
            (state.active_requests, active),
            (state.reserved_requests, requests),
        ):
            request_set.clear()
            request_set.update(current)
        # Celery's sets hold weak references, so keep the requests alive here.
        self._requests = requests
        counts = dict(self._removed_counts)
        for slot in slots:
            for name, count in slot.memory.task_start_counts().items():
                counts[name] = counts.get(name, 0) + count
        state.total_count.clear()
        state.total_count.update({name or "others": count for name, count in counts.items() if count})
        state.all_total_count[0] = sum(counts.values())

    def _task_info_from_shared_memory(
        self, slot: SlotProcessHandle, run: RunningTaskRecord
    ) -> dict[str, Any]:
        return {
            "id": run.task_id,
            "name": run.name,
            "args": None,
            "kwargs": None,
            "type": run.name,
            "hostname": self._hostname,
            "time_start": run.began,
            "acknowledged": False,
            "delivery_info": {},
            "worker_pid": slot.pid,
        }
