"""Celery's task events, sent in batches and extended with the queue, attempt, lineage and send time.

Celery flushes events in every iteration of the worker's loop, whereas this dispatcher collects them for a quarter
of a second. They keep Celery's format and exchange, so Flower and `celery events` can still read them.
"""

import threading
import time
from collections.abc import Iterable, Sequence
from itertools import batched
from typing import Any, cast, override

import msgspec
from celery import Celery, bootsteps, signals
from celery.app.events import Events as CeleryEvents
from celery.events.dispatcher import EventDispatcher
from celery.events.event import Event as CeleryEvent
from celery.utils.time import utcoffset as celery_utcoffset
from celery.worker import state
from kombu.asynchronous import get_event_loop
from kombu.serialization import dumps
from kombu.utils.encoding import str_to_bytes

from celeriac.errors import MessageTooBig
from celeriac.flow.identity import key_from_task_arguments
from celeriac.history.calls import encode_call
from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import counted_retries
from celeriac.message.canvas import upcoming_canvas_tasks
from celeriac.message.description import describe
from celeriac.message.received import received_headers
from celeriac.observe import usage
from celeriac.observe.release_name import release_name
from celeriac.observe.sent_time import enable_sent_time_header
from celeriac.plan.tables.tasks import Policy
from celeriac.runtime import find_runtime
from celeriac.security.hiding import HIDDEN as _ENCRYPTED_ARGUMENTS
from celeriac.worker.task_lines import FINAL_EVENTS

#: How long events are buffered. A start or an outcome is sent immediately if nothing was sent for this long.
GATHER_S = 0.25
BATCH_MAX = 1000
#: Below the limits of Amazon MQ (512 KiB) and older SQS queues (256 KiB).
#: RabbitMQ refuses a larger one only after its send has returned.
_BATCH_MAX_BYTES = 200 * 1024
#: The delay before unsent events are retried.
RETRY_DELAY_S = 1.0
#: The number of events to buffer during a broker outage. Beyond it, the oldest are dropped.
WAITING_MAX = 20_000
TRACEBACK_CHARS_MAX = 16 * 1024
#: The number of received tasks whose details are remembered for their later events.
CACHED_TASKS_MAX = 10_000

#: Events that precede a run, and therefore never need to be sent immediately.
_PRE_RUN_EVENTS = frozenset({"task-received", "task-revoked"})
_encode = msgspec.json.Encoder().encode
_EVENTS = "celeriac.history.task_events:TaskEvents"
_FLUSH_EVENTS = "celeriac.history.task_events:FlushEvents"


def enable_task_events(app: Celery) -> None:
    """Make the app's workers send task events in batches, and its senders add the send time to each task."""
    app.events_cls = _EVENTS if app.events_cls == Celery.events_cls else app.events_cls
    app.steps["consumer"].add(_FLUSH_EVENTS)
    signals.worker_init.connect(usage.start_measuring_task_usage, dispatch_uid=_EVENTS)
    enable_sent_time_header()


class TaskEvents(CeleryEvents):
    """Celery's `app.events`, using `TaskEventDispatcher`."""

    dispatcher_cls = "celeriac.history.task_events:TaskEventDispatcher"


class FlushEvents(bootsteps.StartStopStep):
    """A consumer bootstep that sends the buffered events before the worker disconnects."""

    requires: Any = ("celery.worker.consumer.events:Events",)

    @override
    def close(self, c: Any) -> None:
        """Report the tasks that are running at a shutdown. A worker that is killed later cannot report them."""
        if isinstance(c.event_dispatcher, TaskEventDispatcher):
            c.event_dispatcher.report_draining(list(state.active_requests))

    @override
    def stop(self, c: Any) -> None:
        """Send the buffered events."""
        if c.event_dispatcher:
            c.event_dispatcher.flush()


class TaskEventDispatcher(EventDispatcher):
    """An event dispatcher that batches a worker's task events. Other events are sent as in Celery."""

    def __init__(
        self,
        connection: Any = None,
        hostname: Any = None,
        enabled: Any = True,
        channel: Any = None,
        *args: Any,
        **options: Any,
    ) -> None:
        super().__init__(connection, hostname, enabled, channel, *args, **options)
        # A dispatcher with a channel belongs to a sender, and is used for only one event.
        self._is_batching = channel is None and self.serializer == "json"
        #: The events that `relay` adds are already JSON.
        self._buffered_events: list[dict[str, Any] | bytes] = []
        self._details_by_task_id: dict[str, dict[str, Any]] = {}
        self._received: Any = None
        self._is_flush_scheduled = False
        self._flushed_at = 0.0
        if self._is_batching:
            # Connect weakly, because a worker that reconnects creates a new dispatcher and drops the old one.
            signals.task_received.connect(self._remember_received_request)
            signals.task_revoked.connect(self._add_task_details_to_revoked_event)

    @override
    def send(
        self,
        type: str,
        blind: bool = False,
        utcoffset: Any = celery_utcoffset,
        retry: Any = False,
        retry_policy: Any = None,
        Event: Any = CeleryEvent,
        **fields: Any,
    ) -> None:
        """Send an event, or buffer it briefly if it is a task event."""
        if not (self._is_batching and type.startswith("task-")):
            super().send(type, blind, utcoffset, retry, retry_policy, Event, **fields)
            return
        if not self._sends_task_events:
            return
        self._enrich_event(type, fields)
        fields["type"] = type
        # An event that comes from a slot already has its time.
        fields.setdefault("timestamp", time.time())
        self._buffered_events.append(fields)
        self._flush_now_or_later(is_urgent=type not in _PRE_RUN_EVENTS)

    def relay(self, events: Sequence[bytes]) -> None:
        """Send task events that a slot has completed and encoded as JSON objects, without decoding them."""
        if self._sends_task_events:
            for chunk in batched(events, BATCH_MAX):
                self._buffered_events += chunk
                self._flush_now_or_later(is_urgent=True)

    @property
    def _sends_task_events(self) -> bool:
        return bool(self.enabled) and (not self.groups or "task" in self.groups)

    def _flush_now_or_later(self, *, is_urgent: bool) -> None:
        if is_urgent and time.monotonic() - self._flushed_at >= GATHER_S:
            # A pool that runs tasks in the loop's thread cannot flush again until the task has ended.
            self.flush()
        elif len(self._buffered_events) >= BATCH_MAX or state.should_stop is not None:
            self.flush()
        elif not self._is_flush_scheduled:
            self._schedule_flush(GATHER_S)

    @override
    def flush(self, errors: bool = True, groups: bool = True) -> None:
        """Send the buffered events. If that fails, keep them and schedule another attempt."""
        self._flushed_at = time.monotonic()
        self._is_flush_scheduled = False
        super().flush(errors=errors, groups=groups)
        with self.mutex:
            if not groups or not self._buffered_events or self.publisher is None:
                return
            # Take a copy, because other threads may append events in the meantime.
            batch = self._buffered_events[:WAITING_MAX]
            try:
                self._send_batch(batch)
            except Exception:
                # A broker error must not affect the tasks that these events describe.
                del self._buffered_events[: max(len(self._buffered_events) - WAITING_MAX, 0)]
                # Do not rely on the next event to trigger a flush, because it may be a long time away.
                self._schedule_flush(RETRY_DELAY_S)
            else:
                del self._buffered_events[: len(batch)]

    def report_draining(self, requests: Iterable[Any]) -> None:
        """Report that these requests were running when the worker began to shut down."""
        if not (self._is_batching and self._sends_task_events):
            return
        for request in requests:
            if request.time_start:
                headers = getattr(request, "request_dict", {})
                self._buffered_events.append(
                    {
                        # Celery's monitors would take any "task-" event for a new state.
                        "type": "celeriac-draining",
                        "uuid": request.id,
                        "timestamp": request.time_start,
                        "retries": counted_retries(headers),
                        "generation": wire.replay_count_from_headers(headers),
                        "draining": True,
                    }
                )
        self.flush()

    @override
    def extend_buffer(self, other: Any) -> None:
        """Take over the unsent events of a dispatcher that has lost its connection."""
        super().extend_buffer(other)
        if isinstance(other, TaskEventDispatcher):
            self._buffered_events[:0] = other._buffered_events
            self._details_by_task_id |= other._details_by_task_id

    def _send_batch(self, batch: Sequence[dict[str, Any] | bytes]) -> None:
        common = _encode_event(
            {
                "hostname": self.hostname,
                "pid": self.pid,
                "utcoffset": celery_utcoffset(),
                "release": release_name(cast("Celery", self.app)),
            }
        )
        clock = self.clock.value
        self.clock.adjust(clock + len(batch))
        encoded = [event if isinstance(event, bytes) else _encode_event(event) for event in batch]
        # Join each JSON object with the fields that only this process knows.
        events = b",".join(
            [
                b'%b,"clock":%d,%b' % (event[:-1], number, common[1:])
                for number, event in enumerate(encoded, clock + 1)
            ]
        )
        if len(events) > _BATCH_MAX_BYTES and len(batch) > 1:
            self._send_halves(encoded)
            return
        try:
            self.publisher.publish(
                f"[{events.decode()}]",
                content_type="application/json",
                content_encoding="utf-8",
                routing_key="task.multi",
                exchange=self.exchange.name,
                declare=[self.exchange],
                headers=self.headers,
                delivery_mode=self.delivery_mode,
            )
        except MessageTooBig:
            # Sending the same batch again would block all later events. A single event that does not fit is dropped.
            self._send_halves(encoded)

    def _send_halves(self, batch: Sequence[bytes]) -> None:
        if middle := len(batch) // 2:
            self._send_batch(batch[:middle])
            self._send_batch(batch[middle:])

    def _enrich_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Add the task details that Celery's event lacks."""
        if kind == "task-received":
            request, self._received = self._received, None
            if request is not None and request.id == fields.get("uuid"):
                self._collect_and_cache_task_details(request, fields)
            return
        task_id = fields.get("uuid", "")
        if kind == "task-cancelled":
            is_stopping = state.should_stop is not None or state.should_terminate is not None
            fields.setdefault("cause", "shutdown" if is_stopping else "disconnected")
        if kind in FINAL_EVENTS:
            fields.update(self._details_by_task_id.pop(task_id, ()))
            fields.update(usage.pop_task_resource_usage(task_id) or ())
        else:
            fields.update(self._details_by_task_id.get(task_id, ()))
        traceback = fields.get("traceback")
        if isinstance(traceback, str) and len(traceback) > TRACEBACK_CHARS_MAX:
            fields["traceback"] = "…" + traceback[-TRACEBACK_CHARS_MAX:]

    def _collect_and_cache_task_details(self, request: Any, fields: dict[str, Any]) -> None:
        """Add a received task's details to its event, and cache those that its later events also need."""
        headers = request.request_dict
        message = TaskMessage.without_body(headers, request.message.properties)
        described = describe(message)
        details = {
            "name": request.name,
            "queue": _queue_of_request(request),
            "retries": counted_retries(headers),
        }
        if generation := message.generation:
            details["generation"] = generation
        if headers.get("argsrepr") == _ENCRYPTED_ARGUMENTS:
            details["encrypted"] = True
        if (key := _key_of_request(request, message)) is not None:
            details["key"] = key
        if len(self._details_by_task_id) >= CACHED_TASKS_MAX:
            self._details_by_task_id.pop(next(iter(self._details_by_task_id)), None)
        self._details_by_task_id[request.id] = details
        fields.update(details)
        if steps := upcoming_canvas_tasks(request.message.payload):
            fields["steps"] = steps
        if described.tags:
            fields["tags"] = described.tags
        if facts := described.facts():
            fields["facts"] = facts
        runtime = None if "encrypted" in details else find_runtime(cast("Celery", self.app))
        records = runtime.plan.records if runtime else None
        if records and (call := encode_call(request, records.arguments)):
            fields["call"] = call
        if crashes := (request.delivery_info or {}).get("deliveries"):
            fields["crashes"] = crashes
        fields["sent_at"] = message.sent
        fields["group_id"] = described.group_id
        fields["replay_of"] = message.letter

    def _remember_received_request(self, sender: Any = None, request: Any = None, **_: Any) -> None:
        self._received = request

    def _add_task_details_to_revoked_event(self, sender: Any = None, request: Any = None, **_: Any) -> None:
        # Celery drops a revoked or expired task without a task-received event, and sends this signal after its
        # task-revoked event.
        event = self._buffered_events[-1] if self._buffered_events else {}
        if request is None or isinstance(event, bytes):
            return
        if event.get("type") == "task-revoked" and event.get("uuid") == request.id:
            message = TaskMessage.without_body(dict(received_headers(request)), request.properties or {})
            fields = {
                "name": getattr(sender, "name", None),
                "queue": _queue_of_request(request),
                "group_id": vars(request).get("group"),
                "retries": request.retries or 0,
                "generation": message.generation,
                "facts": describe(message).facts(),
                "key": message.key,
            }
            event.update({name: value for name, value in fields.items() if name not in event})

    def _schedule_flush(self, after_s: float) -> None:
        self._is_flush_scheduled = True
        hub = get_event_loop()
        if hub is not None:
            # Go through the loop, because other threads must not modify its timers.
            hub.call_soon(hub.call_later, after_s, self.flush)
            return
        timer = threading.Timer(after_s, self.flush)
        timer.daemon = True
        timer.start()


def _encode_event(event: dict[str, Any]) -> bytes:
    """Return an event as a JSON object."""
    try:
        return _encode(event)
    except TypeError, ValueError, RecursionError:
        # kombu's encoder is slower, but also accepts values such as lone surrogates.
        encoded: bytes = str_to_bytes(dumps(event, serializer="json")[2])
        return encoded.strip()


def _key_of_request(request: Any, message: TaskMessage) -> str | None:
    """Return a call's key. If its sender did not know the policy, the key is taken from its arguments."""
    policy: Policy | None = getattr(request.task, "policy", None)
    if message.key or policy is None or policy.key is None:
        return message.key or None
    try:
        return key_from_task_arguments(request.task, request.args, request.kwargs)
    except Exception:  # A glob also matches Celery's own tasks, and no argument may stop the consumer.
        return ""


def _queue_of_request(request: Any) -> str | None:
    info = request.delivery_info or {}
    return info.get("queue") or info.get("routing_key")
