"""The work of a slot's process: build a consumer, and run its tasks until stopped."""

from __future__ import annotations

import os
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from billiard.pool import EX_RECYCLE
from celery.exceptions import TaskRevokedError, WorkerShutdown, WorkerTerminate
from celery.worker import state as celery_state
from kombu.asynchronous import Hub, set_event_loop
from kombu.connection import Connection

from celeriac.executors.processes import dispatched
from celeriac.executors.processes.commands import SlotCommandServer
from celeriac.executors.processes.due_tasks import SlotTimer
from celeriac.executors.processes.events import SlotEventDispatcher
from celeriac.executors.processes.message_copy import copy_message
from celeriac.executors.processes.rate_limits import SharedRateLimitFile
from celeriac.executors.processes.slot import SlotLink
from celeriac.executors.processes.slot_memory import Field, SlotHealth
from celeriac.executors.processes.slow_tasks import SlowTaskWorkReleaser
from celeriac.executors.processes.task_socket import TaskSocket
from celeriac.executors.processes.work import InlineSlotPool
from celeriac.plan.brokers import connection_capabilities
from celeriac.system.loops import describe_dead_or_stalled_loops
from celeriac.transports.channel import LeasingChannel
from celeriac.transports.driver import channel_extensions_or_default, transport_extensions_or_default

_REPORT_INTERVAL_S = 1.0
_DISCONNECTED = "its slots are not connected to the broker"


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
        app: Any,
        hostname: str,
        link: SlotLink,
        *,
        consumer: Any,
        options: dict[str, Any],
        settings: dict[str, Any],
        task_events: bool,
        rate_limits: SharedRateLimitFile,
        task_socket: TaskSocket | None,
        is_worker_ready: bool,
    ) -> None:
        self.app, self.hostname = app, hostname
        self._link, self._memory, self._task_socket = link, link.memory, task_socket
        self.slow_tasks, self.rate_limits = SlowTaskWorkReleaser(link.prefetched), rate_limits
        self._commands = SlotCommandServer(self, link)
        self._events = SlotEventDispatcher(app, hostname, link.events, task_events=task_events)
        self.timer = SlotTimer()
        self._channel: Any = None
        #: Set once the parent has finished starting, or the slot is told to stop.
        self.may_proceed = threading.Event()
        if is_worker_ready:
            self.may_proceed.set()
        self._make_consumer, self._settings = consumer, settings
        self._scheduled_calls: deque[Callable[[], Any]] = deque()
        self._wakeup_pipe = os.pipe()
        for descriptor in self._wakeup_pipe:
            os.set_blocking(descriptor, False)
        self._pool_options = options
        self.time_limit: float | None = options.get("timeout")
        self.soft_time_limit: float | None = options.get("soft_timeout")
        self.exitcode = 0
        self._health_timer: Any = None

    def run_until_stopped(self) -> int:
        """Run until stopped, and return the process's exit code."""
        self._memory[Field.INITIALIZED] = 1
        self._set_broker_consumer_name()
        self._deselect_broadcast_queues()
        self._build_consumer()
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

    @property
    def is_dispatched(self) -> bool:
        """Whether the parent consumes for this slot."""
        return self._task_socket is not None

    def connect_to_parent(self) -> Connection:
        """Return a connection whose messages come from the parent."""
        options = {"task_socket": self._task_socket, "claims": self._link.claims, "slot": self._link.number}
        options["before_acks"] = self.app.conf.broker_transport_options.get("before_acks")
        for queue in self.app.amqp.queues.values():
            # Only the parent declares the queues, so only it has a reply to pass to this callback.
            queue.on_declared = None
        connection = Connection(transport=dispatched.Transport, transport_options=options)
        connection.register_with_event_loop(self.hub)
        return connection

    def _set_broker_consumer_name(self) -> None:
        """Register with Celeriac's transports under the worker's node name."""
        conf: Any = self.app.conf
        if connection_capabilities(self.app.connection_for_read()).inherits:
            conf.broker_transport_options = {**conf.broker_transport_options, "consumer_name": self.hostname}

    def _deselect_broadcast_queues(self) -> None:
        queues = self.app.amqp.queues
        queues.deselect(
            [
                name
                for name in queues.consume_from
                if not self.may_consume_from_exchange(queues[name].exchange)
            ]
        )

    def may_consume_from_exchange(self, exchange: Any) -> bool:
        """Return whether this slot consumes an exchange's queues. Only one does if each would get every message."""
        is_fanout = getattr(exchange, "type", None) == "fanout"
        return self._link.number == 1 or not (
            is_fanout and connection_capabilities(self.app.connection_for_read()).copies_fanout
        )

    def stop(self) -> None:
        """Finish the running task, requeue prefetched tasks and exit. Any thread may call this."""
        state.should_stop = self.exitcode
        self._stop_deliveries()
        self.may_proceed.set()
        self.call_soon(_noop_to_wake_loop)

    def _stop_deliveries(self) -> None:
        # A message that was delivered but did not run would be requeued with the redelivered flag.
        if isinstance(self._channel, LeasingChannel | dispatched.Channel):
            self._channel.stop_delivering()

    def call_soon(self, call: Callable[[], Any]) -> None:
        """Schedule a call on the event loop, between two tasks. Any thread may call this."""
        self._scheduled_calls.append(call)
        with suppress(BlockingIOError):  # a wake-up is already pending
            os.write(self._wakeup_pipe[1], b"!")

    def register_wakeup_pipe_and_health_timer(self, hub: Any) -> None:
        """Register the wake-up pipe and the health report with the loop. This is repeated after reconnecting."""
        self._channel = self.consumer.task_consumer.channel
        if isinstance(self._channel, dispatched.Channel):
            self._channel.consumer = self.consumer.task_consumer
        self.slow_tasks.set_consumer_channel(self._channel)
        self.timer.is_broker_punctual = isinstance(self._channel, LeasingChannel | dispatched.Channel)
        hub.add_reader(self._wakeup_pipe[0], self._run_scheduled_calls)
        self._health_timer = hub.call_repeatedly(_REPORT_INTERVAL_S, self._write_health_to_shared_memory)
        self._write_health_to_shared_memory()

    def report_disconnected(self) -> None:
        """Tell the parent that the consumer has lost its connection, unless the slot is stopping anyway."""
        if self._health_timer is not None:
            self._health_timer.cancel()
        if state.should_stop is None:
            self._memory.write_health(SlotHealth(os.getpid(), _DISCONNECTED))

    def _write_health_to_shared_memory(self) -> None:
        transport = transport_extensions_or_default(
            self.consumer.connection and self.consumer.connection.transport
        )
        reason = transport.not_ready_reason if transport.reaches_server else _DISCONNECTED
        self._memory.write_health(
            SlotHealth(os.getpid(), reason, "; ".join(describe_dead_or_stalled_loops()))
        )

    def register_with_event_loop(self, hub: Any) -> None:
        """Do nothing, because a slot's pool does not use the event loop."""

    def _run_scheduled_calls(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._wakeup_pipe[0], 4096)
        while self._scheduled_calls:
            self._scheduled_calls.popleft()()

    def _execute_request(self, request: Any) -> None:
        self._commands.wait_until_current()
        if state.should_stop is not None:
            return  # the message stays unacknowledged, and is requeued when this process exits
        consumer_id = channel_extensions_or_default(request.message.channel).consumer_id
        if consumer_id != self._consumer_id:
            self._send_consumer_id_and_lock_to_parent(request.message.channel)
        self._link.copy.write(copy_message(request.message))
        self.pool.request = request
        # Celery has already stored and acknowledged a task that was revoked by its stamp.
        with suppress(TaskRevokedError):
            request.execute_using_pool(self.pool)

    _consumer_id = ""

    def _send_consumer_id_and_lock_to_parent(self, channel: Any) -> None:
        """Send the parent this consumer's id and lock, so that it can settle our messages after a crash."""
        self._consumer_id = channel_extensions_or_default(channel).consumer_id
        if self._consumer_id and isinstance(channel, LeasingChannel):
            self._memory[Field.LEASE_MS] = round(channel.lease.length_s * 1000)
        self._memory.set_consumer_id(self._consumer_id)
        guard = (
            channel.takeover_guard() if self._consumer_id and isinstance(channel, LeasingChannel) else None
        )
        if guard is not None:
            # Keep our descriptor open too. The lock is released when both copies are closed.
            self._guard = guard
            with suppress(OSError):  # the parent has exited
                socket.send_fds(self._link.descriptors, [b"!"], [guard.fileno()])

    def _on_consumer_started(self, consumer: Any) -> None:
        self._send_consumer_id_and_lock_to_parent(consumer.task_consumer.channel)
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
