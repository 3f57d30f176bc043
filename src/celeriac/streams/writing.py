"""The task's side of a stream. A writer joins the run at the first value, so other tasks do not pay for it."""

from __future__ import annotations

import secrets
import threading
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial

import msgspec
from celery import Celery, states
from celery.exceptions import TaskPredicate

from celeriac.backends.order import TaskAttempt, attempt_of_request
from celeriac.compat.celery import current_task
from celeriac.coordination.streams import Author
from celeriac.errors import CeleriacError, CoordinationError, CoordinationUnavailable, NotNow, StreamError
from celeriac.events import emit
from celeriac.flow.context import FlowContext
from celeriac.flow.identity import short_sha256_digest
from celeriac.message import TaskMessage
from celeriac.steps.claiming import find_journal
from celeriac.steps.journal import START, JournalStore
from celeriac.steps.task_run import CURRENT_RUN, TaskRun, delivered_arguments, delivery_of
from celeriac.streams.entries import (
    Ending,
    Entry,
    EntryCodec,
    are_streams_used,
    decode_entry,
    mark_streams_as_used,
    stream_key,
)
from celeriac.system.backoff import Backoff
from celeriac.tasks.backoff import will_retry
from celeriac.tasks.coroutines import is_event_loop_running
from celeriac.tasks.event_loops import is_main_thread
from celeriac.tasks.typed.waiting import run_in_thread

#: How long a write waits for an unavailable store.
PATIENCE_S = 30.0
#: How long readers wait for the result that confirms an ending.
_CONFIRM_WITHIN_S = 60.0
#: The shortest lifetime of an unfinished task's stream, and the lifetime if results never expire.
_UNFINISHED_S, _FOREVER_S = 86_400.0, 100 * 365 * 86_400.0
_WRITER_FIELD = "celeriac_stream"


def write_stream(value: object) -> None:
    """Add a value to the running task's stream. Outside a task, the value is discarded.

    Args:
        value: Text, or anything else that a step can return, of up to 256 KiB.

    Raises:
        StreamError: If the value cannot be stored, or this thread does not have the task's context.
        NotNow: If the coordination store has been unavailable for 30 seconds. The task then starts again later.
    """
    if writer := _current_writer():
        writer.write(value)


async def awrite_stream(value: object) -> None:
    """Call `write_stream` without blocking the event loop."""
    if writer := _current_writer():
        await run_in_thread(partial(writer.write, value))


def _current_writer() -> StreamWriter | None:
    run = CURRENT_RUN.get()
    if run is None and not (is_main_thread() or is_event_loop_running() or current_task()):
        raise StreamError(
            "TASK-083",
            "write_stream was called in a thread that does not know its task",
            fix="run the thread's function with contextvars.copy_context().run",
        )
    if run is None or run.flow is None:
        return None
    fields = vars(run.request)
    writer: StreamWriter | None = fields.get(_WRITER_FIELD)
    if writer is None:
        created = StreamWriter(run, run.flow.context)
        if (writer := fields.setdefault(_WRITER_FIELD, created)) is created:
            run.hold(created)
    return writer


class StreamWriter:
    """Writes the values of one run, and then how the run has ended. It is thread-safe."""

    def __init__(self, run: TaskRun, context: FlowContext) -> None:
        task, request = run.task, run.request
        self._run, self._context = run, context
        self._key, self._codec = stream_key(context, request.id), EntryCodec(task.app, request.id)
        self._attempt = attempt_of_request(request.id, request)
        self._author = _new_author(self._attempt)
        is_ignored = request.is_eager or request.ignore_result or task.ignore_result
        self._has_result = context.has_result_backend and not is_ignored
        self._ttl_s = max(_result_lifetime_s(task.app, task.name, "succeeded"), _UNFINISHED_S)
        self._lock = threading.Lock()
        self._number, self._is_open, self._will_resume = 0, True, False
        self._outage: NotNow | None = None

    def write(self, value: object) -> None:
        """Store a value, unless the run has ended or a later one has taken over."""
        with self._lock:
            if self._outage is not None:  # The task has caught it. Writing on would hide the missing value.
                raise self._outage
            stored = self._codec.encode(self._run.task.name, self._number + 1, value)
            entry = self._next_entry()
            entry.value = stored
            self._append(entry, self._ttl_s)

    def __enter__(self) -> None:
        run = self._run
        if self._attempt.generation and self._has_result:
            # Readers would take the failure that is being replayed for the end of this run.
            with suppress(Exception):
                run.task.backend.store_result(run.request.id, None, states.STARTED, request=run.request)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        task = self._run.task
        vars(self._run.request).pop(_WRITER_FIELD, None)
        ending: Ending | None = "succeeded" if error is None else "failed" if self._is_final(error) else None
        if ending is not None and self._outage is None:
            with self._lock, suppress(NotNow, CoordinationError):
                entry = self._next_entry()
                entry.ending = ending
                entry.trusted_at = self._context.clock.now() + _CONFIRM_WITHIN_S if self._has_result else 0
                self._append(entry, _result_lifetime_s(task.app, task.name, ending))
        self._is_open = False

    def _is_final(self, error: BaseException) -> bool:
        if not isinstance(error, Exception) or isinstance(error, TaskPredicate | NotNow | MemoryError):
            return False
        task = self._run.task
        return not (isinstance(error, tuple(getattr(task, "autoretry_for", ()))) or will_retry(task, error))

    def _next_entry(self) -> Entry:
        self._number += 1
        steps = self._run.steps
        is_resumable = steps is not None or self._will_resume
        starts_over = steps is not None and steps.session.is_open and steps.journal.is_fresh
        return Entry(self._run.task.name, self._number, is_resumable, starts_over=starts_over)

    def _has_unopened_journal(self) -> bool:
        """A call's first message names no journal, so after a crash the run finds it only at its first step."""
        run = self._run
        slots = JournalStore(self._context).slots(run.request.id)
        if run.request.is_eager or not any(slot.head for slot in slots):
            return False
        delivery = delivery_of(run, delivered_arguments(run))
        return delivery.message.rewind != START and find_journal(slots, delivery) is not None

    def _append(self, entry: Entry, ttl_s: float) -> None:
        backoff, give_up_at = Backoff(0.05, 1.0), time.monotonic() + PATIENCE_S
        while self._is_open:
            try:
                if entry.number == 1:
                    mark_streams_as_used(self._context)
                    if not entry.is_resumable:
                        entry.is_resumable = self._will_resume = self._has_unopened_journal()
                data, is_last = msgspec.msgpack.encode(entry), entry.ending is not None
                streams = self._context.store.streams
                self._is_open = streams.append(self._key, self._author, entry.number, data, ttl_s, is_last)
            except CoordinationUnavailable as error:
                if time.monotonic() >= give_up_at:
                    emit("tasks", "stream.unstored", task_id=self._run.request.id, error=error.message)
                    self._outage = NotNow(
                        "TASK-084",
                        f"its stream cannot be written: {error.message}",
                        at=error.at,
                        fix=error.fix,
                    )
                    raise self._outage from error
                time.sleep(backoff.next_delay_s())
            else:
                return


def end_stream(context: FlowContext, message: TaskMessage, request: object, ending: Ending) -> None:
    """End the stream of a task that stores no result, unless its run did. Other tasks' readers ask for the result."""

    def append_ending() -> None:
        streams, key = context.store.streams, stream_key(context, message.id)
        if (found := streams.last(key)) is not None and (last := decode_entry(found[1])).ending != ending:
            data = msgspec.msgpack.encode(Entry(last.task, 1, last.is_resumable, ending=ending))
            ttl_s = _result_lifetime_s(context.app, last.task, ending)
            # Only a replay is later than the end of the task.
            attempt = attempt_of_request(message.id, request)._replace(retries=2**32)
            streams.append(key, _new_author(attempt), 1, data, ttl_s, True)

    task = context.app.tasks.get(message.name)
    if (
        message.headers.get("ignore_result")
        or (task and task.ignore_result)
        or not context.has_result_backend
    ):
        with suppress(CeleriacError):
            if are_streams_used(context, max_age_s=1.0):
                context.late_requests.add(append_ending)


def _new_author(attempt: TaskAttempt) -> Author:
    rank = "".join(f"{count or 0:010}" for count in attempt[1:])
    return Author(secrets.token_hex(8), short_sha256_digest(attempt.line or "")[:8], rank)


def _result_lifetime_s(app: Celery, task: str, ending: Ending) -> float:
    settings = (
        getattr(app.tasks.get(task), "result_expires", None),
        app.conf.get("result_failure_expires") if ending == "failed" else None,
        app.conf.get("result_expires"),
    )
    lifetime = next((setting for setting in settings if setting is not None), 0)
    return float(lifetime.total_seconds() if isinstance(lifetime, timedelta) else lifetime) or _FOREVER_S
