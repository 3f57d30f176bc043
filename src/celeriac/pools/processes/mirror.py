"""Copies the slots' tasks into Celery's worker state in the parent, for inspection commands and heartbeats."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from celery.platforms import signals
from celery.worker import state

from celeriac.pools.processes.slot import Slot, TerminationRequest
from celeriac.pools.processes.slot_memory import SlotRun

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.pools.processes.pool import TaskPool

#: How long to wait for the slots' replies. A task that holds the GIL prevents a reply.
_TIMEOUT_S = 0.4


class SlotRequest:
    """Represents a slot's task as a request, for Celery's control commands. `run` is None until the task starts."""

    acknowledged = False
    eta = None

    def __init__(self, app: Celery, slot: Slot, info: dict[str, Any], run: SlotRun | None) -> None:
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
            self._slot.raise_soft_limit(self._run.number)
        else:
            self._slot.terminate_run(TerminationRequest(self._run.number, "revoked", number), number)

    def cancel(self, pool: TaskPool, signal: Any = None, emit_retry: bool = True) -> None:
        """Terminate the task if the worker is shutting down, but not if only the parent has lost its connection."""
        if self._run is not None and pool.is_stopping:
            self._slot.terminate_run(
                TerminationRequest(self._run.number, "cancelled"), signals.signum("SIGTERM")
            )


class StateMirror:
    """Keeps Celery's worker state in the parent consistent with the slots."""

    def __init__(self, app: Celery, hostname: str) -> None:
        self._app, self._hostname = app, hostname
        self._requests: list[SlotRequest] = []
        self._known: dict[int, dict[str, Any]] = {}
        self.scheduled: list[dict[str, Any]] = []
        self._removed_counts: dict[str, int] = {}

    def update_from_memory(self, slots: Iterable[Slot]) -> None:
        """Update the running tasks and the counters from shared memory, without querying the slots."""
        slots = list(slots)
        active = [
            SlotRequest(self._app, slot, self._task_info_from_memory(slot, run), run)
            for slot in slots
            if (run := slot.current_run()) is not None
        ]
        self._replace_state(active, [], slots)

    def refresh_from_slots(self, slots: Iterable[Slot]) -> None:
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
                    self._task_info_from_memory(slot, run),
                )
                active.append(SlotRequest(self._app, slot, {**info, "worker_pid": slot.pid}, run))
            if reply is not None:
                reserved += [SlotRequest(self._app, slot, info, None) for info in reply["reserved"]]
                scheduled += reply["scheduled"]
        self.scheduled = scheduled
        self._replace_state(active, reserved, slots)

    def cancel_running_tasks(self, pool: TaskPool) -> None:
        """Cancel all tasks that were running at the last update."""
        for request in self._requests:
            request.cancel(pool)

    def retain_slot_counters(self, slot: Slot) -> None:
        """Keep the counters of a slot that is being removed."""
        for name, count in slot.memory.task_start_counts().items():
            self._removed_counts[name] = self._removed_counts.get(name, 0) + count

    def _replace_state(
        self, active: list[SlotRequest], reserved: list[SlotRequest], slots: list[Slot]
    ) -> None:
        requests = [*active, *reserved]
        state.requests.clear()
        state.requests.update((request.id, request) for request in requests)
        for known, these in (
            (state.active_requests, active),
            (state.reserved_requests, requests),
        ):
            known.clear()
            known.update(these)
        # Celery's sets hold weak references, so keep the requests alive here.
        self._requests = requests
        counts = dict(self._removed_counts)
        for slot in slots:
            for name, count in slot.memory.task_start_counts().items():
                counts[name] = counts.get(name, 0) + count
        state.total_count.clear()
        state.total_count.update({name or "others": count for name, count in counts.items() if count})
        state.all_total_count[0] = sum(counts.values())

    def _task_info_from_memory(self, slot: Slot, run: SlotRun) -> dict[str, Any]:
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
