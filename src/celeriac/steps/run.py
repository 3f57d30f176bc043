"""One run of a resumable task: it holds the journal, stores checkpoints, and stops at one when it must."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from copy import deepcopy
from datetime import timedelta
from types import TracebackType
from typing import Any, NamedTuple, Protocol
from uuid import UUID, uuid4, uuid5

from celery.exceptions import Ignore, Reject, TaskPredicate
from kombu.serialization import loads, prepare_accept_content
from msgspec.structs import replace

from celeriac.compat.celery import EncodedBody
from celeriac.errors import CoordinationError, CoordinationUnavailable, NotNow, StepError
from celeriac.events import emit
from celeriac.flow import FlowControl
from celeriac.flow.exceptions import OUTAGE_WAIT, Blocked, Cancelled, Superseded, Suspension
from celeriac.flow.identity import digest_of_arguments
from celeriac.message import TaskMessage, wire
from celeriac.plan import Policy
from celeriac.protocols import Args, BoundTask, Kwargs, TaskRequest
from celeriac.steps.claiming import Delivery, claim
from celeriac.steps.ending import retry_in_background
from celeriac.steps.journal import KEPT_AFTER_RETURN, Entry, Head, JournalStore, Kind, Slot
from celeriac.steps.values import StoredValue, ValueCodec
from celeriac.system.backoff import Backoff
from celeriac.system.pool_process import SLOT
from celeriac.units import format_size

MAX_STEPS = 10_000
MAX_TOTAL_BYTES = 16 * 1024 * 1024
#: A worker stops consuming a paused queue within this time. Until then, it would take the task straight back.
_QUEUE_PAUSE_WAIT = timedelta(seconds=3)


class Checkpoint(NamedTuple):
    """A checkpoint that a task has just reached. `done` is the number of finished items of a loop."""

    task: str
    task_id: str
    step: str
    done: int


#: Called in the task's process after each new checkpoint. If one returns True, the task is suspended there.
CHECKPOINT_LISTENERS: list[Callable[[Checkpoint], bool]] = []


class Interruption(BaseException):
    """Unwinds a task that stops at a checkpoint. `except Exception` does not catch it."""


class TaskRun(Protocol):
    """The parts of `tasks.running.Run` that steps use."""

    steps: ResumableRun | None
    body: EncodedBody | None

    @property
    def task(self) -> BoundTask: ...
    @property
    def request(self) -> TaskRequest: ...
    @property
    def policy(self) -> Policy: ...
    @property
    def flow(self) -> FlowControl | None: ...
    def hold(self, context: AbstractContextManager[object]) -> None: ...
    def ends_without_dead_letter(self, error: Exception) -> bool: ...


#: The run of the current task, unless that was called directly. It reaches the coroutines that the task starts.
CURRENT_RUN: ContextVar[TaskRun | None] = ContextVar("celeriac-run", default=None)
_creating = threading.Lock()


def steps_of(run: TaskRun) -> ResumableRun | None:
    """Return the steps of a run, or None if no worker with a plan is running it. This makes no request."""
    if run.steps is None and run.flow is not None and not run.request.is_eager:
        steps = ResumableRun(run, run.flow)
        with _creating:
            if run.steps is None:
                run.steps = steps
                run.hold(steps)
    return run.steps


def _delivered_arguments(run: TaskRun) -> tuple[Args, Kwargs]:
    """Decode a run's arguments again, because the task may have changed them in place."""
    if run.body is None:  # Celery's tracer was called without a message.
        return deepcopy((run.request.args, run.request.kwargs))
    payload = loads(*run.body, prepare_accept_content(run.task.app.conf.accept_content))
    if isinstance(payload, dict):  # Protocol 1.
        return payload.get("args", ()), payload.get("kwargs", {})
    return payload[0], payload[1]


class ResumableRun:
    """The checkpoints of a running task. Leaving it as a context stores how the run has ended.

    Methods that use the store wait while it is unavailable, and raise `Interruption` if the task must stop.
    """

    def __init__(self, run: TaskRun, flow: FlowControl) -> None:
        self._run, self._flow = run, flow
        self._store = JournalStore(flow.context)
        self._codec = ValueCodec(run.task)
        request, info = run.request, run.request.delivery_info or {}
        self._arguments = _delivered_arguments(run)
        headers = {
            **(request.headers or {}),
            "task": run.task.name,
            "id": request.id,
            "retries": request.retries,
        }
        self._message = message = TaskMessage(headers=headers)
        call = [run.task.name, request.replaced_task_nesting or 0, message.revision or 0, *self._arguments]
        crashes = info.get("deliveries") or 0
        is_redelivered, is_pickle = bool(crashes or info.get("redelivered")), run.task.serializer == "pickle"
        self._delivery = Delivery(message, digest_of_arguments(call), crashes, is_redelivered, is_pickle)
        self._queue = str(info.get("queue") or info.get("routing_key") or "")
        self._owner = uuid4().hex
        self._lock = threading.RLock()
        self._slot = Slot("")
        self._finished: dict[str, Entry] = {}
        self._unfinished: dict[str, Entry] = {}
        #: The names that this run has used, in order, and the position of each loop's current item.
        self._names: dict[str, None] = {}
        self.current_items: dict[str, int] = {}
        self._next_order = self._size = 0
        self._is_writable = self._has_progressed = self._has_left = False
        #: Why the run has to stop. It stays set, so that a task cannot continue by catching `Interruption`.
        self._stop: Exception | None = None

    @property
    def task_name(self) -> str:
        """The name of the running task."""
        return self._message.name

    @property
    def is_open(self) -> bool:
        """Whether the journal has been read, so that `open` makes no request."""
        return self._slot.head is not None

    @property
    def _head(self) -> Head:
        assert self._slot.head is not None
        return self._slot.head

    # Opening.

    def open(self) -> None:
        """Claim the journal, unless this run already has."""
        with self._lock:
            self._raise_if_stopped()
            if not self.is_open:
                self._wait_for_store(self._claim)
                self._raise_if_stopped()

    def open_or_defer(self) -> None:
        """Claim the journal before the task's function starts. During an outage, the task waits at the broker."""
        try:
            self._claim()
        except CoordinationUnavailable as error:
            message = f"{self.task_name} is deferred because its checkpoints cannot be read: {error.message}"
            raise Blocked("TASK-027", message, wait=OUTAGE_WAIT, at=error.at, fix=error.fix) from error
        self._raise_if_stopped()

    def _claim(self) -> None:
        verdict, self._slot, finished = claim(self._store, self._delivery, self._owner)
        head, request = self._head, self._run.request
        self._finished = {entry.name: entry for entry in finished}
        self._unfinished = {entry.name: entry for entry in head.unfinished}
        self._next_order = max((entry.order + 1 for entry in (*finished, *head.unfinished)), default=0)
        self._size = sum(entry.size for entry in finished)
        self._is_writable = verdict == "run"
        # Retries and deferrals copy these from the request.
        request.headers = dict(request.headers or {})
        earlier = self._message.resume or wire.Resume("", 0, "")
        TaskMessage(headers=request.headers).resume = earlier._replace(journal=head.id)
        request.expires = None
        if verdict == "resend":
            self._has_progressed = head.has_progressed
            self._stop = self._suspension("crash", "its previous run was cut short")
        elif verdict == "outdated":
            self._stop = Superseded(request.id)
        elif verdict == "cancelled":
            self._stop = Cancelled()

    # Entries.

    def begin(self, name: str, kind: Kind) -> Entry:
        """Return what is stored of a step, or else a new entry.

        Raises:
            StepError: If this run has used the name before, or the task has too many steps.
        """
        self._raise_if_stopped()
        if name in self._names:
            raise StepError(
                "TASK-020",
                f'the step "{name}" was used twice in one run',
                at=self.task_name,
                fix='give each step its own name, such as f"page-{number}", or loop with celeriac.each()',
            )
        entry = self._finished.get(name) or self._unfinished.get(name)
        if entry is None or entry.kind != kind:
            if len(self._finished) + len(self._unfinished) >= MAX_STEPS:
                raise self._limit_error(name, f"{MAX_STEPS} steps")
            entry = Entry(name, kind, self._next_order, self.now(), within=tuple(self.current_items.items()))
            self._next_order += 1
        if entry.finished_at is None:
            self._stop_if_asked()
        self._names[name] = None
        if entry.done:
            # A later item must not receive the value of a step with the same name in an item that is now skipped.
            for inner in self._finished.values():
                if dict(inner.within).get(name, entry.done) < entry.done:
                    self._names[inner.name] = None
        return entry

    def abandon(self, name: str) -> None:
        """Allow another attempt at a step that has raised, and at the steps inside it."""
        while name in self._names:
            self._names.popitem()

    def note(self, entry: Entry) -> None:
        """Record the state of a loop or a sleep. The next write includes it."""
        with self._lock:
            self._unfinished[entry.name] = entry

    def store(self, entry: Entry) -> None:
        """Store a checkpoint: a finished entry, or the state of a loop.

        Raises:
            StepError: If the task's values are too large in total.
        """
        with self._lock:
            self._raise_if_stopped()
            is_finished = entry.finished_at is not None
            if not is_finished:
                self._unfinished[entry.name] = entry
            elif self._size + entry.size > MAX_TOTAL_BYTES:
                raise self._limit_error(entry.name, f"{format_size(MAX_TOTAL_BYTES)} of values")
            if self._is_writable:
                self._wait_for_store(lambda: self._write(entry if is_finished else None, has_progressed=True))
                self._raise_if_stopped()
            self._has_progressed = True
            if is_finished:
                self._unfinished.pop(entry.name, None)
                self._finished[entry.name] = entry
                self._size += entry.size

    def reach_checkpoint(self, name: str, done: int = 0) -> None:
        """Stop here if the worker is draining, the task is paused or a listener asks for it."""
        if CHECKPOINT_LISTENERS:
            checkpoint = Checkpoint(self.task_name, self._message.id, name, done)
            if any([listener(checkpoint) for listener in CHECKPOINT_LISTENERS]):  # noqa: C419 - call them all
                self._interrupt(self._suspension("test", "a test has interrupted it"))
        if self._delivery.crashes and self._has_progressed and self._is_writable:
            # Only a new message has no crashes.
            self._interrupt(self._suspension("crash", "it has made progress since its worker crashed"))
        self._stop_if_asked()

    def sleep(self, entry: Entry) -> None:
        """Suspend the task until a sleep is over, or return if it is."""
        key, left_s = self.key(entry.name), (entry.wake_at or 0) - self.now()
        # The broker has timed the message that ends this sleep, and an operator may have rescheduled it.
        resume = self._message.resume
        if left_s > 0 and not (resume and resume.wakes == key):
            self.note(entry)
            wait = timedelta(seconds=left_s)
            self._interrupt(self._suspension("sleep", f'it sleeps in "{entry.name}"', wait, key))

    def now(self) -> float:
        """Return the store's time in epoch seconds."""
        return self._store.now()

    def key(self, name: str) -> str:
        """Return a step's idempotency key."""
        return str(uuid5(UUID(self._head.id), f"{self._head.epoch}:{name}"))

    def encode(self, value: object, name: str) -> StoredValue:
        """Serialize a result or a cursor."""
        return self._codec.encode(value, name, self._head.id)

    def decode(self, entry: Entry) -> Any:
        """Return an entry's result or cursor, or None if it has none."""
        return None if entry.value is None else self._codec.decode(entry.value, entry.name, self._head.id)

    def describe(self, cursor: object) -> str:
        """Return a cursor as operators may see it."""
        return self._codec.describe(cursor)

    def _limit_error(self, name: str, limit: str) -> StepError:
        return StepError(
            "TASK-024",
            f'the step "{name}" exceeds the limit of {limit} for one task',
            at=self.task_name,
            fix="loop with celeriac.each(), which stores only a cursor, or split the task",
        )

    # Stopping.

    def _stop_if_asked(self) -> None:
        self._raise_if_stopped()
        if not self._is_writable:
            return
        if SLOT.is_worker_draining:
            self._interrupt(self._suspension("shutdown", "its worker is shutting down"))
        pause = self._flow.steering.find_pause_target_for_task(
            self.task_name, self._message.key or "", self._queue
        )
        if pause is not None:
            wait = _QUEUE_PAUSE_WAIT if pause.startswith("queue:") else timedelta()
            self._interrupt(self._suspension("pause", f"{pause} is paused", wait))

    def _suspension(self, cause: str, why: str, wait: timedelta = timedelta(), wakes: str = "") -> Suspension:
        suspension = Suspension(
            "TASK-028", f"it continues from its last checkpoint, because {why}", wait=wait
        )
        suspension.cause, suspension.wakes = cause, wakes
        return suspension

    def _interrupt(self, stop: Exception) -> None:
        self._stop = self._stop or stop
        self._raise_if_stopped()

    def _raise_if_stopped(self) -> None:
        if self._stop is not None or self._has_left:
            raise Interruption(str(self._stop or "the task has ended"))

    def _wait_for_store(self, request: Callable[[], None]) -> None:
        backoff = Backoff(0.1, 2.0)
        while True:
            try:
                request()
            except CoordinationUnavailable as error:
                emit(
                    "tasks",
                    "steps.waiting",
                    task=self.task_name,
                    task_id=self._message.id,
                    error=error.message,
                )
            else:
                return
            if SLOT.is_worker_draining:
                self._interrupt(self._suspension("shutdown", "its worker is shutting down"))
            time.sleep(backoff.next_delay_s())
            self._raise_if_stopped()

    # Writing.

    def _write(self, finished: Entry | None = None, ttl: timedelta | None = None, **changes: Any) -> None:
        """Write the head. If the journal is no longer this run's, set `_stop` instead."""
        stored = self._head
        head = stored if ttl else self._store.compact(stored)
        unfinished = tuple(
            entry for entry in self._unfinished.values() if not finished or entry.name != finished.name
        )
        if changes.get("has_progressed"):
            changes["checkpoint_at"] = self.now()
        recent = (*head.recent, finished) if finished else head.recent
        head = replace(head, recent=recent, unfinished=unfinished, **changes)
        slot = self._slot
        while (written := self._store.write(slot, head, ttl)) is None:
            slot = self._store.reread(slot)
            # If it is still this run's, an earlier write has taken effect without a reply.
            if slot.head is None or slot.head.owner != self._owner:
                self._lose_journal(slot.head)
                return
        self._slot = written

    def _lose_journal(self, current: Head | None) -> None:
        own, self._is_writable = self._head, False
        is_same = current is not None and current.id == own.id
        if current is None or not is_same or current.state == "cancelled":
            self._store.expire_segments(own)
        if current is None or not is_same:
            # Nothing proves that another message exists. If another worker has this one, requeueing does nothing.
            self._stop = Reject("its checkpoints have disappeared", requeue=True)
        else:
            self._stop = Cancelled() if current.state == "cancelled" else Superseded(self._message.id)

    def __enter__(self) -> None:
        """Do nothing. The journal is opened when it is needed."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Store how the run has ended, and turn an interruption into the exception that the run path expects."""
        self._has_left = True  # A thread that is waiting for the store releases the lock.
        with self._lock:
            if self._is_writable:
                self._store_end(error)
            stop = self._stop
        request = self._run.request
        if error is not None or stop is not None:
            # A suspension or a retry sends these, and continues only if they are the same.
            request.args, request.kwargs = self._arguments
        is_terminated = not isinstance(error, Exception | Interruption | BaseExceptionGroup | None)
        if (
            stop is None
            or is_terminated
            or (isinstance(error, TaskPredicate) and not isinstance(error, Reject))
        ):
            return
        if isinstance(stop, Suspension):
            stop.has_progressed = self._has_progressed
        elif isinstance(stop, Cancelled):
            emit("tasks", "steps.cancelled", task=self.task_name, task_id=request.id)
        raise stop from None

    def _store_end(self, error: BaseException | None) -> None:
        is_failure = isinstance(error, Exception) and not isinstance(error, Ignore)
        is_last = error is None or isinstance(error, Ignore)
        is_last = is_last or (isinstance(error, Exception) and self._run.ends_without_dead_letter(error))
        advanced = tuple(entry for entry in self._unfinished.values() if entry.kind == "each")
        has_advanced = not {(entry.name, entry.done) for entry in advanced if entry.done} <= {
            (entry.name, entry.done) for entry in self._head.unfinished
        }
        changes: dict[str, Any] = {"has_progressed": True} if has_advanced else {}
        try:
            if isinstance(self._stop, Suspension):
                self._write(state="suspended", cause=self._stop.cause, **changes)
            elif is_last:
                self._finish()
            else:
                is_waiting = isinstance(error, NotNow)
                self._write(
                    state="suspended" if is_waiting else "failed" if is_failure else "running", **changes
                )
            self._has_progressed = self._has_progressed or has_advanced
        except CoordinationError as outage:
            emit("tasks", "steps.unstored", task_id=self._message.id, error=outage.message)
            if is_last and self._stop is None:
                retry_in_background(self._finish)
        if isinstance(self._stop, Reject) and is_last:
            self._stop = None  # The task has ended, and needs its checkpoints no more.

    def _finish(self) -> None:
        self._write(ttl=KEPT_AFTER_RETURN, state="finished")
        if self._is_writable:
            self._store.expire_segments(self._head, KEPT_AFTER_RETURN)
