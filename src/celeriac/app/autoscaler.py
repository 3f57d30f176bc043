"""A `worker_autoscaler` that sizes a worker's pool by the backlog and `max_wait` of its queues."""

import time
from typing import Any, override

from celery import Celery, bootsteps
from celery.worker import state
from celery.worker.autoscale import Autoscaler as CeleryAutoscaler

from celeriac.app.services.backlog_polling import (
    POLL_INTERVAL_S,
    QueueBacklogPoller,
    max_wait_seconds_by_queue,
)
from celeriac.events import emit
from celeriac.executors.autoscale import ScalingBounds, ScalingController
from celeriac.internals.worker import (
    adjust_prefetch_after_pool_resize,
    is_submitted_to_pool,
    snapshot_request_set,
)
from celeriac.runtime import runtime_of


class Autoscaler(CeleryAutoscaler):
    """Scales by the state of the queues, whereas Celery's autoscaler counts reserved tasks.

    It runs once per second in the worker's event loop, or in its own thread if there is no loop. It uses the latest
    sample from a background watcher and never waits for one. Without a new sample, the pool size does not change.
    """

    def __init__(
        self,
        pool: Any,
        max_concurrency: int,
        min_concurrency: int = 0,
        worker: Any = None,
        keepalive: float = POLL_INTERVAL_S,
        mutex: Any = None,
    ) -> None:
        super().__init__(pool, max_concurrency, min_concurrency, worker, keepalive, mutex)
        queues = tuple(worker.app.amqp.queues.consume_from)
        self._watcher = QueueBacklogPoller(worker.app, queues)
        self._controller = ScalingController(
            max_wait_seconds_by_queue(runtime_of(worker.app).plan, queues), is_shared=True
        )
        self._last_snapshot_at = 0.0
        self._prefetch_slots = max_concurrency
        self._scaling_reason = ""

    @override
    def maybe_scale(self, req: Any = None) -> None:
        """Scale according to the latest sample. Calls for an incoming message (`req`) are ignored."""
        if req is None:
            self._watcher.start()
            self._apply_scaling_decision()
            self._match_prefetch_to_pool_size()

    @override
    def update(self, max: int | None = None, min: int | None = None) -> tuple[int, int]:
        """Change the bounds for `celery control autoscale`. The pool is resized within seconds.

        Returns:
            The maximum and minimum number of slots.
        """
        with self.mutex:
            self.max_concurrency = self.max_concurrency if max is None else max
            self.min_concurrency = self.min_concurrency if min is None else min
            return self.max_concurrency, self.min_concurrency

    @override
    def info(self) -> dict[str, object]:
        """Return Celery's fields for `celery inspect stats`, plus the reason for the current pool size."""
        return {**super().info(), "because": self._scaling_reason}

    @override
    def stop(self) -> None:
        self._watcher.stop()
        super().stop()

    def _apply_scaling_decision(self) -> None:
        snapshot = self._watcher.latest_snapshot()
        if snapshot is None or snapshot.at == self._last_snapshot_at:
            return
        self._last_snapshot_at = snapshot.at
        before, running = self.processes, len(state.active_requests)
        min_slots = max(self.min_concurrency, 1)
        decision = self._controller.decide_size(
            ScalingBounds(min_slots, max(self.max_concurrency, min_slots)),
            snapshot.sights,
            units=before,
            running=running,
            ended=sum(state.total_count.values()) - running,
            held=len(_requests_waiting_for_free_slot()) + getattr(self.pool, "waiting_count", 0),
            now=time.monotonic(),
        )
        self._scaling_reason = decision.reason
        if decision.units > before:
            self.pool.grow(decision.units - before)
        elif decision.units < before and not _is_task_being_sent_to_pool_process():
            self._shrink_pool(min(before - decision.units, before - running))
        if self.processes != before:
            self.pool.maintain_pool()
            emit(
                "app",
                "scale.slots",
                worker=self.worker.hostname,
                before=before,
                slots=self.processes,
                because=decision.reason,
            )

    def _shrink_pool(self, slots: int) -> None:
        if slots < 1:
            return
        try:
            self.pool.shrink(slots)
        except ValueError:
            return  # a process became busy in the meantime; the idle ones have been removed

    def _match_prefetch_to_pool_size(self) -> None:
        """Match the prefetch count to the pool size.

        Excess messages then stay in the queue, where other workers can take them and their age is measured.
        """
        consumer, slots = self.worker.consumer, self.processes
        if slots == self._prefetch_slots or getattr(consumer, "qos", None) is None:
            return
        adjust_prefetch_after_pool_resize(consumer, slots - self._prefetch_slots)
        self._prefetch_slots = slots


def set_starting_size(app: Celery, slots: int) -> None:
    """Make the app's autoscaled worker start with `slots` slots. Celery would start it with the minimum."""

    class StartingSize(bootsteps.Step):
        """Celery constructs all steps before any of them creates its component, both in the order of `requires`."""

        requires: Any = ("celery.worker.autoscale:WorkerComponent",)

        def __init__(self, worker: Any, **options: Any) -> None:
            super().__init__(worker, **options)
            self._minimum = worker.min_concurrency
            worker.min_concurrency = slots

        @override
        def create(self, worker: Any) -> None:
            worker.min_concurrency = worker.autoscaler.min_concurrency = self._minimum

    app.steps["worker"].add(StartingSize)


def _requests_waiting_for_free_slot() -> list[Any]:
    """Return the reserved requests that are waiting for a free slot."""
    active = set(snapshot_request_set(state.active_requests))
    return [
        request
        for request in snapshot_request_set(state.reserved_requests)
        if request not in active and not request.eta
    ]


def _is_task_being_sent_to_pool_process() -> bool:
    """Return whether a request is being sent to a child process, which still appears idle."""
    return any(map(is_submitted_to_pool, _requests_waiting_for_free_slot()))
