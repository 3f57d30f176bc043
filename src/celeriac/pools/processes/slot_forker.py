"""Forking a slot's process, and closing the resources that it must not inherit."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from celery.worker.consumer.events import Events

from celeriac.pools.processes.child import SlotProcessController
from celeriac.pools.processes.consumer_classes import build_slot_consumer_class
from celeriac.pools.processes.rate_limits import SharedRateLimitFile
from celeriac.pools.processes.slot import SlotProcessHandle

if TYPE_CHECKING:
    import socket
    from multiprocessing.connection import Connection

    from celery import Celery

    from celeriac.pools.processes.dead_slot_messages import RunningMessageCopyFile
    from celeriac.pools.processes.slot_memory import SlotSharedMemory


class SlotProcessForker:
    """Forks the slots of one worker. `options` are Celery's pool options."""

    def __init__(self, app: Celery, hostname: str, options: dict[str, Any]) -> None:
        self._app, self._hostname, self._options = app, hostname, options
        self._rate_limits = SharedRateLimitFile()
        #: Whether new slots may run tasks at once, because the worker has finished starting.
        self.is_worker_ready = False

    def preload_before_fork(self) -> None:
        """Create the objects that all slots need before forking, so that they share the memory."""
        app = self._app
        app.finalize()
        _ = app.backend, app.amqp.queues, app.amqp.Producer, app.events.Dispatcher
        # A garbage collection in a child would copy every shared page.
        gc.collect()
        gc.freeze()

    def start(
        self, slot: SlotProcessHandle, *, others: Iterable[SlotProcessHandle], consumer: Any, hub: Any
    ) -> None:
        """Fork a process for a slot.

        Args:
            slot: The slot.
            others: The pool's other slots, whose descriptors the child closes.
            consumer: The parent's consumer, if it exists yet.
            hub: The parent's event loop, if it exists yet.
        """
        settings = {
            "initial_prefetch_count": consumer.prefetch_multiplier if consumer else 1,
            "prefetch_multiplier": consumer.prefetch_multiplier if consumer else 1,
            "disable_rate_limits": bool(consumer and consumer.disable_rate_limits),
            "task_events": sends_task_events(consumer),
        }
        others, options = list(others), dict(self._options)

        def close_inherited_resources() -> None:
            # If a sibling's pipe stayed open here, that sibling would not notice the parent's death.
            for other in others:
                other.close_pipes()
                other.release_broker_resources()
            if hub is not None:
                hub.poller.close()

        def run_slot_until_stopped(
            memory: SlotSharedMemory,
            pipe: Connection,
            copy: RunningMessageCopyFile,
            descriptors: socket.socket,
        ) -> int:
            return SlotProcessController(
                self._app,
                self._hostname,
                memory,
                pipe,
                copy=copy,
                descriptors=descriptors,
                consumer=build_slot_consumer_class(type(consumer).base_class),
                options=options,
                settings=settings,
                prefetched=slot.prefetched,
                rate_limits=self._rate_limits,
                number=slot.number,
                is_worker_ready=self.is_worker_ready,
            ).run_until_stopped()

        slot.start(run_slot_until_stopped, close_inherited_resources)


def sends_task_events(consumer: Any) -> bool:
    """Return whether the worker currently sends task events, which remote control can change."""
    if consumer is None:
        return False
    sender = consumer.event_dispatcher or consumer.blueprint.steps.get(Events.name)
    return sender is not None and sender.enabled and (not sender.groups or "task" in sender.groups)
