"""Forking a slot's process, and closing the resources that it must not inherit."""

import gc
import resource
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from celery.worker.consumer.events import Events
from kombu.asynchronous.hub import Hub
lazy from celery import Celery

from celeriac.executors.processes.child import SlotProcessController
from celeriac.executors.processes.consumer_classes import build_slot_consumer_class
from celeriac.executors.processes.rate_limits import SharedRateLimitFile
from celeriac.executors.processes.slot import SlotLink, SlotProcessHandle
from celeriac.executors.processes.slot_worker import SlotWorker
from celeriac.executors.processes.task_socket import TaskSocket
from celeriac.protocols import WorkerConsumer

#: The open files that a process needs for each slot of its worker, and for everything else.
_FILES_PER_SLOT, _OTHER_FILES = 10, 768


class SlotProcessForker:
    """Forks the slots of one worker. `options` are Celery's pool options."""

    def __init__(
        self,
        app: Celery,
        hostname: str,
        options: dict[str, Any],
        rate_limits: SharedRateLimitFile,
        task_socket: TaskSocket,
    ) -> None:
        self._task_socket = task_socket
        self._app, self._hostname, self._options = app, hostname, options
        self._rate_limits = rate_limits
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
        # Python postpones a full collection in proportion to the objects that survived the last one, so it must recount
        # without the frozen ones. Each exception in Celery's tracer leaves a cycle of about 200 kB until then.
        gc.collect()

    def start(
        self, slot: SlotProcessHandle, *, others: Iterable[SlotProcessHandle], consumer: Any, hub: Hub
    ) -> None:
        """Fork a process for a slot.

        Args:
            slot: The slot.
            others: The pool's other slots, whose descriptors the child closes.
            consumer: The parent's consumer.
            hub: The parent's event loop, if it exists yet.
        """
        others = list(others)

        def close_inherited_resources() -> None:
            # If a pipe stayed open here, its slot would not notice the parent's death.
            slot.close_pipes()
            for other in others:
                other.close_pipes()
            if hub is not None:
                hub.poller.close()

        def build_worker(link: SlotLink) -> SlotWorker:
            return SlotWorker(self._app, self._hostname, close_inherited_resources, lambda: consume(link))

        def consume(link: SlotLink) -> int:
            return SlotProcessController(
                self._app,
                self._hostname,
                link,
                consumer=build_slot_consumer_class(type(consumer).base_class),
                options=self._options,
                settings={
                    "initial_prefetch_count": consumer.prefetch_multiplier,
                    "prefetch_multiplier": consumer.prefetch_multiplier,
                    "amqheartbeat": consumer.amqheartbeat,
                    "disable_rate_limits": bool(consumer.disable_rate_limits),
                },
                task_events=sends_task_events(consumer),
                rate_limits=self._rate_limits,
                task_socket=self._task_socket,
                is_worker_ready=self.is_worker_ready,
            ).run_until_stopped()

        slot.start(build_worker)


def allow_open_files_for(slots: int) -> None:
    """Raise the soft limit on open files, which is often 1,024, if a pool of this size needs more."""
    needed, (soft, hard) = slots * _FILES_PER_SLOT + _OTHER_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < needed:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (needed if hard < 0 else min(needed, hard), hard))


def sends_task_events(consumer: WorkerConsumer) -> bool:
    """Return whether the worker currently sends task events, which remote control can change."""
    sender = consumer.event_dispatcher or consumer.blueprint.steps.get(Events.name)
    return sender is not None and sender.enabled and (not sender.groups or "task" in sender.groups)
