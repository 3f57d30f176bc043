"""Renews the slots' broker leases from the parent, because a slot cannot do so while its task holds the GIL."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from celeriac.events import emit
from celeriac.executors.processes.slot import SlotProcessHandle
from celeriac.executors.processes.slot_memory import RunningTaskRecord
from celeriac.executors.processes.slow_tasks import SLOW_S
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.channel import LeasingChannel
from celeriac.transports.lease import UPKEEP_INTERVAL_S

if TYPE_CHECKING:
    from celery import Celery


class SlotLeaseRenewer:
    """Renews the leases of busy slots, and requeues the messages that are prefetched behind their tasks.

    It connects to the broker when it first sees a running task. `slots` returns the pool's current slots.
    """

    def __init__(self, app: Celery, slots: Callable[[], Iterable[SlotProcessHandle]]) -> None:
        self._app, self._slots = app, slots
        self._connection: Any = None
        #: The consumer id of each slot, and the time at which its lease should be renewed.
        self._renewals: dict[int, tuple[str, float]] = {}
        #: The process id and the run behind which each slot's messages were last requeued.
        self._requeued: dict[int, tuple[int, int]] = {}
        self._loop = BackgroundLoop(
            "slot-leases",
            self._maintain_slot_leases,
            UPKEEP_INTERVAL_S,
            on_error=_log_broker_error,
            on_stop=self._close_broker_connection,
        )

    def start(self) -> None:
        self._loop.start()

    def wake(self) -> None:
        """Check the slots now, because a task has become slow."""
        self._loop.wake()

    def stop(self) -> None:
        self._loop.stop()

    def _maintain_slot_leases(self) -> None:
        try:
            for slot in list(self._slots()):
                if (running := slot.consumer_id_and_current_run()) is not None:
                    consumer, run = running
                    self._renew_lease_if_due(slot, consumer, run)
                    self._requeue_prefetched_if_task_is_slow(slot, run)
        except Exception:
            self._close_broker_connection()
            raise

    def _renew_lease_if_due(self, slot: SlotProcessHandle, consumer: str, run: RunningTaskRecord) -> None:
        now = time.monotonic()
        renewed_consumer, due_at = self._renewals.get(slot.number, ("", 0.0))
        if consumer != renewed_consumer or now >= due_at:
            lease_s = self._get_broker_channel().renew_other_consumer_lease(consumer, run.tag)
            self._renewals[slot.number] = consumer, now + min(lease_s / 5, 1.0)

    def _requeue_prefetched_if_task_is_slow(self, slot: SlotProcessHandle, run: RunningTaskRecord) -> None:
        is_stalled = run.prefetched and time.monotonic() - run.since > SLOW_S
        if is_stalled and self._requeued.get(slot.number) != (slot.pid, run.number):
            with slot.lock_prefetched_messages(run) as messages:
                if messages:
                    self._get_broker_channel().requeue_other_consumer_prefetched(messages)
            self._requeued[slot.number] = slot.pid, run.number

    def _get_broker_channel(self) -> LeasingChannel:
        if self._connection is None:
            self._connection = self._app.connection_for_read()
            self._connection.ensure_connection(max_retries=0)
        return self._connection.default_channel

    def _close_broker_connection(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(Exception):  # It may already be broken.
                connection.release()


def _log_broker_error(error: Exception) -> None:
    emit("broker", "broker.trouble", error=getattr(error, "message", repr(error)))
