"""Runs a task alone in its worker, so that the worker's death can be blamed on it. See `celeriac.worker.run_ids`."""

from collections.abc import Callable
from threading import RLock

from celery.worker import state
from kombu.asynchronous.timer import Entry
from kombu.message import Message

from celeriac.events import emit
from celeriac.protocols import WorkerConsumer
from celeriac.system.running_tasks import RUNNING
from celeriac.system.worker_locks import ISOLATION_LOCK
from celeriac.transports.driver import ChannelExtensions, channel_extensions_or_default

_POLL_S = 0.1


class Isolation:
    """Starts none of a consumer's other messages while one task of its worker waits to run alone, or does.

    The consumer stops receiving, and returns those messages for other workers to take.

    Args:
        consumer: Celery's consumer.
        start: Passes a message on to its task.
    """

    def __init__(self, consumer: WorkerConsumer, start: Callable[[Message], None]) -> None:
        self._timer = consumer.timer
        self._call_soon = consumer.call_soon
        self._start = start
        self._lock = RLock()
        self._ordinary: list[Message] = []
        self._isolated: list[Message] = []
        #: The message for which this consumer holds `ISOLATION_LOCK`.
        self._current: Message | None = None
        self._has_started = self._was_idle = False
        self._next_poll: Entry | None = None
        self._generation = 0
        self._paused_channel: ChannelExtensions | None = None

    def hold(self, message: Message, *, is_isolated: bool) -> None:
        """Start a message later: alone, or else once the other task has ended."""
        with self._lock:
            (self._isolated if is_isolated else self._ordinary).append(message)
            self._schedule_poll()

    def call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        """Make a call about a message after a delay, unless its connection has closed by then."""
        generation = self._generation
        self._timer.call_after(delay_s, lambda: call() if generation == self._generation else None)

    def reset(self) -> None:
        """Forget the messages, because the broker requeues them when their connection closes."""
        with self._lock:
            self._generation += 1
            if self._next_poll is not None:
                self._next_poll.cancel()
            if self._current is not None:
                ISOLATION_LOCK.release()
            self._ordinary = []
            self._isolated = []
            self._current = None
            self._next_poll = None
            self._paused_channel = None

    def _schedule_poll(self) -> None:
        has_work = self._ordinary or self._isolated or self._current is not None or self._paused_channel
        if self._next_poll is None and has_work:
            self._next_poll = self._timer.call_after(_POLL_S, self._poll)

    def _poll(self) -> None:
        with self._lock:
            self._next_poll = None
            message = self._choose_message()
            self._schedule_poll()
        if self._ordinary or self._paused_channel:
            self._call_soon(self._pause_or_resume)
        while message is not None:
            self._start(message)
            with self._lock:
                message = self._ordinary.pop(0) if self._ordinary and not ISOLATION_LOCK.flag[0] else None

    def _pause_or_resume(self) -> None:
        with self._lock:
            if not ISOLATION_LOCK.flag[0]:
                if self._paused_channel is not None:
                    self._paused_channel.pause_deliveries(is_paused=False)
                self._paused_channel = None
            elif self._ordinary:
                channel = channel_extensions_or_default(self._ordinary[0].channel)
                if channel.pause_deliveries(is_paused=True):
                    self._paused_channel = channel
                    while self._ordinary:
                        message = self._ordinary.pop()
                        message.channel.qos.return_unstarted(message.delivery_tag)

    def _choose_message(self) -> Message | None:
        """Return the message that may start now, if any."""
        if self._current is not None and self._has_started and self._current.acknowledged:
            # The other consumers get a moment to start the tasks that have waited.
            self._current = None
            ISOLATION_LOCK.release()
            return self._ordinary.pop(0) if self._ordinary else None
        if self._current is None and ISOLATION_LOCK.acquire():
            if not self._isolated:
                ISOLATION_LOCK.release()
                return self._ordinary.pop(0) if self._ordinary else None
            self._current = self._isolated.pop(0)
            self._has_started = False
            self._was_idle = False
            headers = self._current.headers
            emit("tasks", "task.isolated", task=headers.get("task"), task_id=headers.get("id"))
        if self._current is None or self._has_started:
            return None
        # Another slot may have passed the lock just before it was taken, and not be running its task yet.
        was_idle = self._was_idle
        self._was_idle = not (state.reserved_requests or RUNNING.has_any)
        self._has_started = was_idle and self._was_idle
        return self._current if self._has_started else None
