"""Renews the slots' broker leases from the parent, because a slot cannot do so while its task holds the GIL."""

from __future__ import annotations

import math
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
from celeriac.transports.driver import HELD, TAKEN, LeaseStatus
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
        #: The consumer id of each slot, and the time before its last successful renewal.
        self._renewals: dict[int, tuple[str, float]] = {}
        #: The latest run of each slot whose lease has expired, and what became of its message.
        self._expired: dict[int, tuple[RunningTaskRecord, LeaseStatus]] = {}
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

    def lease_status(self, slot: SlotProcessHandle, run_number: int) -> LeaseStatus:
        """Return the status of the lease on a run's message. Any thread may call this."""
        leased = slot.leased_run()
        if leased is None or leased[0].number != run_number:
            return HELD
        run, consumer, lease_s = leased
        expired_run, status = self._expired.get(slot.number, (None, HELD))
        if expired_run == run:
            return status
        # The slot was renewing its own lease until the task started.
        renewed_at = max(self._renewed_at(slot, consumer), run.since - lease_s / 5)
        return LeaseStatus(renewed_at + lease_s - time.monotonic(), lease_s)

    def _renewed_at(self, slot: SlotProcessHandle, consumer: str) -> float:
        renewed_consumer, renewed_at = self._renewals.get(slot.number, ("", 0.0))
        return renewed_at if renewed_consumer == consumer else -math.inf

    def _maintain_slot_leases(self) -> None:
        try:
            for slot in list(self._slots()):
                if (leased := slot.leased_run()) is not None:
                    self._renew_lease_if_due(slot, *leased)
                    self._requeue_prefetched_if_task_is_slow(slot, leased[0])
        except Exception:
            self._close_broker_connection()
            raise

    def _renew_lease_if_due(
        self, slot: SlotProcessHandle, run: RunningTaskRecord, consumer: str, lease_s: float
    ) -> None:
        now = time.monotonic()
        has_expired = run in self._expired.get(slot.number, ())
        if has_expired or now - self._renewed_at(slot, consumer) < min(lease_s / 5, 1.0):
            return
        channel = self._get_broker_channel()
        if channel.renew_other_consumer_lease(consumer, run.tag):
            self._renewals[slot.number] = consumer, now
        elif (is_requeued := channel.find_requeued([run.tag]).get(run.tag)) is not None:
            self._expired[slot.number] = run, TAKEN if is_requeued else HELD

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
