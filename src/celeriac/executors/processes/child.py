"""The work of a slot's process: build a consumer, and run its tasks until stopped."""

import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from billiard.pool import EX_RECYCLE
from celery import Celery
from celery.exceptions import TaskRevokedError, WorkerShutdown, WorkerTerminate
from celery.worker import state as celery_state
from celery.worker.request import Request
from kombu.asynchronous import Hub, set_event_loop
from kombu.connection import Connection

from celeriac.executors.processes import dispatched
from celeriac.executors.processes.commands import SlotCommandServer
from celeriac.executors.processes.due_tasks import SlotTimer
from celeriac.executors.processes.events import SlotEventDispatcher
from celeriac.executors.processes.message_copy import copy_message
from celeriac.executors.processes.rate_limits import SharedRateLimitFile
from celeriac.executors.processes.slot import SlotLink
from celeriac.executors.processes.slot_memory import WATCHED_FOR_S, Field, SlotHealth
from celeriac.executors.processes.slow_tasks import SlowTaskFlusher
from celeriac.executors.processes.task_socket import Report, TaskSocket
from celeriac.executors.processes.work import InlineSlotPool
from celeriac.internals.configuration import write_settings
from celeriac.internals.worker import stop_remembering_successes
from celeriac.protocols import WorkerConsumer
from celeriac.system.descriptors import DESCRIPTORS
from celeriac.system.loops import describe_dead_or_stalled_loops
from celeriac.system.waker import EventLoopWaker
from celeriac.worker.run_ids import RUNS

#: The longest that kombu's event loop sleeps.
_REPORT_INTERVAL_S = 10.0


#: Celery's worker state has no type annotations.
state: Any = celery_state


class SlotProcessController:
    """Stands in for Celery's `WorkController` in a slot, with the attributes that the consumer uses.

    `options` are Celery's pool options, such as `timeout`.
    """

    semaphore = None
    max_concurrency = None
    use_eventloop = True
    state = state

    def __init__(
        self,
        app: Celery,
        hostname: str,
        link: SlotLink,
        *,
        consumer: Any,
        options: dict[str, Any],
        settings: dict[str, Any],
        task_events: bool,
        rate_limits: SharedRateLimitFile,
        task_socket: TaskSocket,
        is_worker_ready: bool,
    ) -> None:
        self.app, self.hostname = app, hostname
        self._link, self._memory, self._task_socket = link, link.memory, task_socket
        self.slow_tasks, self.rate_limits = SlowTaskFlusher(), rate_limits
        self._commands = SlotCommandServer(self, link)
        self._events = SlotEventDispatcher(
            app, hostname, link.events, task_events=task_events, on_event=self._wake_parent
        )
        self._woke_parent_at = 0.0
        self.timer = SlotTimer()
        self._channel: Any = None
        #: Set once the parent has finished starting, or the slot is told to stop.
        self.may_proceed = threading.Event()
        if is_worker_ready:
            self.may_proceed.set()
        self._make_consumer, self._settings = consumer, settings
        self._scheduled_calls: deque[Callable[[], object]] = deque()
        self._waker = EventLoopWaker()
        self._pool_options = options
        self.time_limit: float | None = options.get("timeout")
        self.soft_time_limit: float | None = options.get("soft_timeout")
        self.exitcode = 0

    def run_until_stopped(self) -> int:
        """Run until stopped, and return the process's exit code."""
        self._memory[Field.INITIALIZED] = 1
        # The parent applies this setting, and Celery would warn here that the transport does not support it.
        write_settings(self.app.conf, worker_disable_prefetch=False)
        if not self.app.conf.worker_deduplicate_successful_tasks:
            stop_remembering_successes()
        self._build_consumer()
        DESCRIPTORS.fill()
        threading.Thread(target=self._commands.serve, name="celeriac-slot-answers", daemon=True).start()
        self.pool.install_signal_handlers()
        # After any other exception, skip the clean-up so that the parent recovers the messages.
        with suppress(WorkerShutdown, WorkerTerminate):
            self.consumer.start()
        self.consumer.blueprint.stop(self.consumer)
        self.consumer.shutdown()
        self._events.flush()
        self._memory[Field.STOPPED] = 1
        return self.exitcode

    def _build_consumer(self) -> None:
        options = self._pool_options
        self.hub = Hub(self.timer)
        set_event_loop(self.hub)
        self.pool = InlineSlotPool(
            self._memory,
            app=self.app,
            slow_tasks=self.slow_tasks,
            limits=(self.soft_time_limit or 0.0, self.time_limit or 0.0),
            max_tasks=options.get("maxtasksperchild"),
            max_memory_kib=options.get("max_memory_per_child"),
            on_recycle=self._request_process_recycle,
            wake_parent=self._wake_parent,
        )
        # Until a pool is started, Celery formats a debug message for every task.
        self.pool.start()
        self.consumer = self._make_consumer(
            self._execute_request,
            hostname=self.hostname,
            pool=self.pool,
            timer=self.timer,
            app=self.app,
            controller=self,
            hub=self.hub,
            init_callback=self._on_consumer_started,
            # These disable Celery's steps for events, which would open a connection.
            worker_options={"without_mingle": True, "without_gossip": True, "without_heartbeat": True},
            task_events=False,
            **self._settings,
        )
        self.consumer.event_dispatcher = self._events

    def connect_to_parent(self) -> Connection:
        """Return a connection whose messages come from the parent."""
        options = {"task_socket": self._task_socket, "link": self._link, "call_soon": self.call_soon}
        options["before_acks"] = self.app.conf.broker_transport_options.get("before_acks")
        for queue in self.app.amqp.queues.values():
            # Only the parent declares the queues, so only it has a reply to pass to this callback.
            queue.on_declared = None
        connection = Connection(transport=dispatched.Transport, transport_options=options)
        connection.register_with_event_loop(self.hub)
        return connection

    def _wake_parent(self) -> None:
        """Make the parent watch the shared memory, unless it still does. Any thread or signal handler may call this."""
        if (now := time.monotonic()) - self._woke_parent_at > WATCHED_FOR_S / 2:
            self._woke_parent_at = now
            self._task_socket.report(Report(self._link.number, needs_watching=True), waits=False)

    def stop(self) -> None:
        """Finish the running task and exit. Any thread may call this."""
        state.should_stop = self.exitcode
        self._stop_deliveries()
        self.may_proceed.set()
        self.call_soon(_noop_to_wake_loop)

    def _stop_deliveries(self) -> None:
        if self._channel is not None:
            self._channel.stop_delivering()

    def call_soon(self, call: Callable[[], object]) -> None:
        """Schedule a call on the event loop, between two tasks. Any thread may call this."""
        self._scheduled_calls.append(call)
        self._waker.wake(is_news=False)

    def register_wakeup_pipe_and_health_timer(self, hub: Hub) -> None:
        """Register the wake-up pipe and the health report with the loop."""
        self._channel = self.consumer.task_consumer.channel
        self._channel.consumer, self.slow_tasks.qos = self.consumer.task_consumer, self._channel.qos
        hub.add_reader(self._waker.fileno(), self._run_scheduled_calls)
        hub.call_repeatedly(_REPORT_INTERVAL_S, self._write_health_to_shared_memory)
        self._write_health_to_shared_memory()

    def _write_health_to_shared_memory(self) -> None:
        self._memory.write_health(SlotHealth(os.getpid(), "; ".join(describe_dead_or_stalled_loops())))

    def register_with_event_loop(self, hub: Hub) -> None:
        """Do nothing, because a slot's pool does not use the event loop."""

    def _run_scheduled_calls(self) -> None:
        self._waker.clear()
        while self._scheduled_calls:
            self._scheduled_calls.popleft()()

    def _execute_request(self, request: Request) -> None:
        self._commands.wait_until_current()
        if state.should_stop is not None:
            return  # the message stays unacknowledged, and is requeued when this process exits
        message = request.message
        self._link.copy.write(copy_message(message) if RUNS in message.delivery_info else message.copy)
        self.pool.request = request
        # Celery has already stored and acknowledged a task that was revoked by its stamp.
        with suppress(TaskRevokedError):
            request.execute_using_pool(self.pool)

    def _on_consumer_started(self, consumer: WorkerConsumer) -> None:
        # As with prefork, no task runs before the worker has fetched revocations and sent `worker_ready`.
        self.may_proceed.wait()
        self._run_scheduled_calls()

    def _request_process_recycle(self) -> None:
        if state.should_stop is None:
            self.exitcode = EX_RECYCLE
            state.should_stop = EX_RECYCLE
            self._stop_deliveries()


def _noop_to_wake_loop() -> None:
    """Do nothing. Scheduling this wakes the loop, which then notices the stop request."""
