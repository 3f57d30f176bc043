"""The run recorder, which consumes task events and writes them to the history."""

import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

from kombu.entity import Queue
from kombu.exceptions import OperationalError
from kombu.messaging import Consumer
lazy from celery import Celery
lazy from kombu.connection import Connection
lazy from kombu.message import Message

from celeriac import events
from celeriac.errors import BrokerUnavailable, RecordsError, RecordsUnavailable
from celeriac.history.conversion import UnreadableEvent, decode_event_batch, run_from_event
from celeriac.plan.brokers import connection_capabilities
from celeriac.plan.tables.tasks import Records as Kept
from celeriac.records import Run
from celeriac.system.backoff import Backoff
from celeriac.system.clock import SYSTEM, Clock
from celeriac.system.janitor import Chore, get_janitor
from celeriac.transports.driver import channel_extensions_or_default
lazy from celeriac.records import RunStore

#: Events are written in one transaction when there are `BATCH_MAX` of them, or after `GATHER_S` seconds.
BATCH_MAX = 2000
GATHER_S = 0.3
#: The number of events that are buffered while the database is unavailable. Beyond it, the oldest are dropped.
WAITING_MAX = 50_000
PRUNE_EVERY_S = 60.0
#: The poll timeout, which determines how quickly an idle recorder notices `stop`.
_IDLE_S = 0.5
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.2, 10.0


class RunRecorder:
    """Records the task runs that an app's workers report.

    The history is best effort, because events are lost if they are sent while no recorder is listening. A bad event
    never stops the recorder. Events that cannot be recorded are dropped, counted and logged.
    """

    def __init__(self, app: Celery, runs: RunStore, kept: Kept, clock: Clock = SYSTEM) -> None:
        """Create a recorder. `kept` is the plan's `[records]` table."""
        self._app = app
        self._runs = runs
        self._settings = kept
        self._clock = clock
        self._stopping = threading.Event()
        self._buffered_runs: list[Run] = []
        self._dropped: Counter[str] = Counter()
        self._retry_at = 0.0
        self._write_backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)

    def run(self, on_ready: Callable[[], object] = lambda: None) -> None:
        """Record events until `stop` is called, then write those that are buffered.

        `on_ready` is called each time that the recorder starts listening.
        """
        chore = Chore("task runs", lambda: self._runs.prune(self._settings.keep), PRUNE_EVERY_S)
        with get_janitor().running(
            chore, Chore("activity rows", self._runs.prune_activity, 10 * PRUNE_EVERY_S)
        ):
            self._record_until_stopped(on_ready)

    def _record_until_stopped(self, on_ready: Callable[[], object]) -> None:
        backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)

        def on_listening() -> None:
            backoff.reset()
            on_ready()

        while not self._stopping.is_set():
            try:
                self._consume_events(on_listening)
            except Exception as error:
                # Retry after any error, because a gap in the history is better than a recorder that stops silently.
                pause_s = backoff.next_delay_s()
                events.emit("observe", "recorder.waiting", pause_s=pause_s, error=error)
                self._stopping.wait(pause_s)

    def stop(self) -> None:
        """Make `run` return after writing the buffered events. This can be called from another thread."""
        self._stopping.set()

    def _consume_events(self, on_ready: Callable[[], object]) -> None:
        # Disable heartbeats, because none would be sent while this thread waits for the database.
        connection = self._app.connection_for_read(heartbeat=0)
        try:
            connection.ensure_connection(max_retries=2, interval_start=0.1)
            channel = connection.channel()
            with Consumer(
                channel,
                [self._event_queue(channel)],
                on_message=self._buffer_events_from_message,
                on_decode_error=self._count_undecodable_message,
                no_ack=True,
            ):
                on_ready()
                while not self._stopping.is_set():
                    self._read_event_batch(connection)
                    self._write_buffered_events()
                    self._log_dropped_event_counts()
            self._write_buffered_events(is_last=True)
            self._log_dropped_event_counts()
        finally:
            errors: tuple[type[Exception], ...] = (
                OperationalError,
                BrokerUnavailable,
                OSError,
                *connection.connection_errors,
            )
            try:
                connection.release()
            except errors:
                connection.collect()

    def _event_queue(self, channel: Any) -> Queue:
        """Return the event queue. Each recorder has its own, unless the broker lacks topics and all share one."""
        if shared := channel_extensions_or_default(channel).events_queue:
            return Queue(shared)
        queue = self._app.events.Receiver(channel, routing_key="task.#").queue
        capabilities = connection_capabilities(channel.connection.client)
        if capabilities.stores_events:
            # The events are on disk, and are deleted when the recorder's lease ends. Keep them while it catches up.
            queue.message_ttl = None
        return queue

    def _read_event_batch(self, connection: Connection) -> None:
        """Read events until the batch is full or `GATHER_S` has passed."""
        timeout_s = _IDLE_S
        began = self._clock.steady()
        enough = len(self._buffered_runs) + BATCH_MAX
        while len(self._buffered_runs) < enough and not self._stopping.is_set():
            try:
                connection.drain_events(timeout=timeout_s)
            except TimeoutError:
                return
            timeout_s = began + GATHER_S - self._clock.steady()
            if timeout_s <= 0:
                return

    def _buffer_events_from_message(self, message: Message) -> None:
        if message.content_type != "application/json":
            self._dropped["it is not JSON"] += 1
            return
        try:
            for event in decode_event_batch(message.body):
                self._buffer_event(event)
        except UnreadableEvent as reason:
            self._dropped[str(reason)] += 1

    def _buffer_event(self, event: object) -> None:
        try:
            run = run_from_event(event, self._settings.arguments, logs=self._settings.logs)
        except UnreadableEvent as reason:
            self._dropped[str(reason)] += 1
            return
        if run is not None:
            self._buffered_runs.append(run)

    def _count_undecodable_message(self, _message: Message, _error: Exception) -> None:
        self._dropped["its message cannot be unpacked"] += 1

    def _write_buffered_events(self, *, is_last: bool = False) -> None:
        """Write the buffered events. If the database is unavailable, keep them for a later attempt."""
        if not self._buffered_runs:
            return
        if self._clock.steady() >= self._retry_at or is_last:
            batch, self._buffered_runs = self._buffered_runs, []
            try:
                self._store_batch(batch)
                self._write_backoff.reset()
            except RecordsUnavailable as error:
                self._buffered_runs = batch
                pause_s = self._write_backoff.next_delay_s()
                events.emit("observe", "recorder.waiting", pause_s=pause_s, error=error)
                self._retry_at = self._clock.steady() + pause_s
            except Exception:
                # Drop the batch, because it might fail on every retry and block all later events.
                self._dropped["of an unforeseen error"] += len(batch)
                raise
        too_many = len(self._buffered_runs) - (0 if is_last else WAITING_MAX)
        if too_many > 0:
            self._dropped["the records could not be used"] += too_many
            del self._buffered_runs[:too_many]

    def _store_batch(self, batch: list[Run]) -> None:
        try:
            self._runs.store_runs(batch)
        except RecordsUnavailable:
            raise
        except RecordsError:
            # The database rejected at least one run. Split the batch, so that the others are still stored.
            if len(batch) == 1:
                self._dropped["the database refuses it"] += 1
                return
            middle = len(batch) // 2
            self._store_batch(batch[:middle])
            self._store_batch(batch[middle:])

    def _log_dropped_event_counts(self) -> None:
        for reason, count in self._dropped.items():
            if count:
                events.emit("observe", "runs.dropped", count=count, reason=reason)
        self._dropped.clear()
