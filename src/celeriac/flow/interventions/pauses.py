"""Makes workers stop consuming paused queues.

A background loop reads the pauses, and the worker's own loop cancels and restores its consumers. Tasks that a worker
has already received still run. An idle worker rarely reads them, because changes are announced by remote control.
"""

import threading
import time
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, override

from celery import bootsteps
from celery.app.control import Control as AppControl
from celery.worker.consumer.control import Control
from celery.worker.control import Panel
from kombu.asynchronous.timer import Entry

from celeriac.coordination import open_document_reader
from celeriac.events import emit
from celeriac.flow.activity import WorkerActivity
from celeriac.flow.interventions.overrides import Pause, active_pauses, pauses_by_queue, pauses_document_key
from celeriac.protocols import WorkerConsumer
from celeriac.runtime import runtime_of
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.driver import transport_extensions_or_default

_POLL_INTERVAL_S = 1.0
#: How long an idle worker takes to notice a change whose announcement was lost.
_IDLE_POLL_INTERVAL_S = 10.0
#: How long remote control may take to listen again after a connection is established.
_SUBSCRIBING_S = 3.0
#: An announcement is a ping with this argument. Other workers ignore it, whereas they would log an unknown command.
_ANNOUNCEMENT = "celeriac_pauses_changed"
#: How long a starting worker waits for the first read of the pauses.
_FIRST_READ_TIMEOUT_S = 2.0
#: While the pauses cannot be read, a connected worker consumes nothing for this long, and then every queue.
_UNKNOWN_PAUSES_TIMEOUT_S = 30.0


class PausedQueuePoller:
    """Polls the coordination store for paused queues in the background, and caches the result."""

    def __init__(self, plan_name: str, url: str, folder: Path) -> None:
        self._key = pauses_document_key(plan_name)
        self._reader = ProcessLocal(lambda: open_document_reader(url, folder))
        self._value: bytes | None = None
        self._clock_offset_s = 0.0
        self._has_read_pauses = threading.Event()
        self._activity = WorkerActivity()
        self._read_at = 0.0
        #: Until when announcements can be expected to arrive.
        self.notified_until = 0.0
        self._loop = BackgroundLoop(
            "pauses",
            self._poll_paused_queues,
            _POLL_INTERVAL_S,
            on_error=lambda error: emit("flow", "pauses.blind", error=getattr(error, "message", str(error))),
            on_stop=self._close_store_reader,
        )

    def start(self) -> None:
        """Start polling, and wait briefly for the first answer."""
        self._loop.start()
        self._loop.run_on_demand(self._is_due, _POLL_INTERVAL_S)
        self._has_read_pauses.wait(_FIRST_READ_TIMEOUT_S)

    def stop(self) -> None:
        """Stop polling."""
        self._loop.stop()

    def read_now(self) -> None:
        """Read the pauses without delay, because they have changed."""
        self._loop.wake()

    def paused_queues(self) -> dict[str, Pause] | None:
        """Return the paused queues, or None before the first answer."""
        now = time.time() + self._clock_offset_s
        return pauses_by_queue(active_pauses(self._value, now)) if self._has_read_pauses.is_set() else None

    def _is_due(self) -> bool:
        return self._activity.has_run_tasks() or time.monotonic() >= min(self._read_at, self.notified_until)

    def _poll_paused_queues(self) -> None:
        now = time.monotonic()
        self._read_at = 0.0
        reader = self._reader.get()
        if value := reader.read(self._key):
            self._clock_offset_s = reader.clock.offset_s()
        active_pauses(value)  # An unreadable document must not replace the last good one.
        self._value = value
        self._read_at = now + _IDLE_POLL_INTERVAL_S
        self._has_read_pauses.set()

    def _close_store_reader(self) -> None:
        if reader := self._reader.pop():
            reader.close()


class PauseStep(bootsteps.StartStopStep):
    """A consumer bootstep that stops consuming paused queues, and consumes them again when they are resumed."""

    requires: Any = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: WorkerConsumer, **options: object) -> None:
        super().__init__(consumer, **options)  # type: ignore[no-untyped-call]
        plan = runtime_of(consumer.app).plan
        self._watcher = PausedQueuePoller(plan.name, plan.coordination, plan.folder)
        self._cancelled_queues: set[str] = set()
        self._timer: Entry | None = None
        self._connected_at: float | None = None
        self._subscribed_at = 0.0
        # Start before the pool forks, so that no slot consumes a paused queue.
        self._watcher.start()
        for queue in self._paused_queues_still_consumed(consumer):
            self._cancelled_queues.add(queue)
            consumer.app.amqp.queues.deselect(queue)
            self._log_queue_paused(queue)

    @override
    def start(self, consumer: WorkerConsumer) -> None:
        """Start the timer that applies pauses while the worker is connected."""
        self._connected_at = self._connected_at or time.monotonic()
        self._subscribed_at = time.monotonic() + _SUBSCRIBING_S
        # Apply the pauses in the event loop, because the timer may run in another thread.
        self._timer = consumer.timer.call_repeatedly(
            _POLL_INTERVAL_S, consumer.call_soon, (self._cancel_or_restore_queue_consumers, consumer)
        )

    @override
    def stop(self, consumer: WorkerConsumer) -> None:
        """Cancel the timer while the worker is disconnected."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def shutdown(self, consumer: WorkerConsumer) -> None:
        """Stop polling the pauses."""
        self._watcher.stop()

    def read_pauses_now(self) -> None:
        """React to an announcement."""
        self._watcher.read_now()

    def _cancel_or_restore_queue_consumers(self, consumer: WorkerConsumer) -> None:
        if self._timer is None:
            return
        newly_paused = self._paused_queues_still_consumed(consumer)
        for queue in newly_paused:
            self._cancelled_queues.add(queue)
            consumer.cancel_task_queue(queue)
            self._log_queue_paused(queue)
        assert consumer.connection is not None
        if not transport_extensions_or_default(consumer.connection.transport).reaches_server:
            self._subscribed_at = time.monotonic() + _SUBSCRIBING_S
            # Declaring a queue now would close the connection, and lose its record of the redeliveries that must not
            # run again.
            return
        if (
            time.monotonic() >= self._subscribed_at
            and consumer.blueprint.steps.get(Control.name) in consumer.steps
        ):
            self._watcher.notified_until = time.monotonic() + 2 * _POLL_INTERVAL_S
        paused = self._paused_queues(consumer)
        for queue in [queue for queue in self._cancelled_queues if queue not in paused]:
            self._cancelled_queues.discard(queue)
            consumer.add_task_queue(queue)
            emit("flow", "queue.resumed", queue=queue)

    def _paused_queues_still_consumed(self, consumer: WorkerConsumer) -> list[str]:
        """Return the paused queues that this worker is configured to consume."""
        paused = self._paused_queues(consumer)
        return [queue for queue in consumer.app.amqp.queues.consume_from if queue in paused]

    def _paused_queues(self, consumer: WorkerConsumer) -> set[str]:
        known = self._watcher.paused_queues()
        if known is not None:
            return set(known)
        unknown_for_s = 0.0 if self._connected_at is None else time.monotonic() - self._connected_at
        return (
            {*consumer.app.amqp.queues.consume_from, *self._cancelled_queues}
            if unknown_for_s < _UNKNOWN_PAUSES_TIMEOUT_S
            else set()
        )

    def _log_queue_paused(self, queue: str) -> None:
        if self._watcher.paused_queues() is not None:
            emit("flow", "queue.paused", queue=queue)


def announce_changed_pauses(control: AppControl) -> None:
    """Tell the workers to read the pauses. Errors of the broker propagate."""
    control.broadcast("ping", {_ANNOUNCEMENT: True})


def _receiving_announcements(ping: Callable[..., object]) -> Callable[..., object]:
    @wraps(ping)
    def receive(state: Any, **arguments: Any) -> object:
        if arguments.pop(_ANNOUNCEMENT, False) and (
            step := state.consumer.blueprint.steps.get(PauseStep.name)
        ):
            step.read_pauses_now()
        return ping(state, **arguments)

    return receive


Panel.data["ping"] = _receiving_announcements(Panel.data["ping"])
