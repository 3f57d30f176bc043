"""One run of a resumable task: it claims the journal, performs steps, and stops at a checkpoint when it must."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial
from types import TracebackType
from typing import Any, NamedTuple, Protocol, TypeVar
from uuid import UUID, uuid4, uuid5

from celery.exceptions import Ignore, Reject, TaskPredicate
from kombu.serialization import loads, prepare_accept_content

from celeriac.compat.celery import EncodedBody
from celeriac.errors import CoordinationError, CoordinationUnavailable, NotNow, StepError
from celeriac.events import emit
from celeriac.flow import FlowControl
from celeriac.flow.exceptions import OUTAGE_WAIT, Blocked, Cancelled, Superseded, Suspension
from celeriac.flow.identity import digest_of_arguments
from celeriac.flow.values import ValueCodec
from celeriac.message import TaskMessage, wire
from celeriac.plan import Policy
from celeriac.plan.brokers import BrokerCapabilities, capabilities_of
from celeriac.protocols import Args, BoundTask, Kwargs, TaskRequest
from celeriac.steps.claiming import Delivery, claim
from celeriac.steps.ending import retry_in_background
from celeriac.steps.handling import FailureLedger
from celeriac.steps.journal import Entry, JournalStore, Kind
from celeriac.steps.scopes import SCOPE, Mode, Scope, enclosing_scopes
from celeriac.steps.stored import ClaimedJournal, JournalLost
from celeriac.steps.transactions import (
    TRANSACTION_CHECKS,
    SqlAlchemyWork,
    stop_watching_sqlalchemy,
    watch_sqlalchemy,
)
from celeriac.system.backoff import Backoff
from celeriac.system.pool_process import SLOT
from celeriac.units import format_size

T = TypeVar("T")

MAX_STEPS = 10_000
MAX_TOTAL_BYTES = 16 * 1024 * 1024
#: A worker stops consuming a paused queue within this time. Until then, it would take the task straight back.
_QUEUE_PAUSE_WAIT = timedelta(seconds=3)
#: How long the current item may go on after the task was asked to stop. Its code outside steps would run again.
_ITEM_GRACE_S = 5.0
_POLL_S = 0.02
#: On a request: the number of retries that the task had used when it last made progress.
_FORGIVEN_FIELD = "celeriac_forgiven_retries"
#: A parked task wakes after this time at the latest, and so keeps its mailbox from expiring.
_LONGEST_PARKING_S = 10 * 86400.0
#: A task can be parked at only one event. It looks for the others at this interval.
_OTHER_EVENTS_S = 60.0

#: The worker's own soft and hard time limits, for the tasks that have none.
POOL_TIME_LIMITS: list[float | None] = [None, None]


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


class Cancellation(Interruption):
    """Unwinds a cancelled task through its `on_cancel` blocks."""


@dataclass(eq=False)
class Wait:
    """What a sleep or a `receive` is waiting for: a time on the store's clock, or an event before that time."""

    name: str
    until: float
    event: str = ""
    #: Whether it has begun in this run, so that the message cannot be the one that ends it.
    is_new: bool = False


class TaskRun(Protocol):
    """The parts of `tasks.running.Run` that steps use."""

    steps: ResumableRun | None
    body: EncodedBody | None
    started_at: float
    main_task: asyncio.Task[Any] | None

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


def forgiven_retries(task: BoundTask) -> int:
    """Return how many of the running task's retries do not count, because it has made progress since."""
    # Celery's `autoretry_for` asks after the run has ended.
    forgiven: int = vars(task.request).get(_FORGIVEN_FIELD, 0)
    return forgiven


async def await_as_main_task(coroutine: Coroutine[Any, Any, T]) -> T:
    """Await a task's coroutine. If it fails or returns while steps are running, let them store their results."""
    run = CURRENT_RUN.get()
    if run is None or run.main_task is not None:
        return await coroutine
    run.main_task = main_task = asyncio.current_task()
    try:
        result = await coroutine
    except asyncio.CancelledError:
        if main_task is None or run.steps is None or not run.steps.is_unwinding:
            raise
        main_task.uncancel()
        raise Interruption from None
    except (Exception, Cancellation):
        if run.steps is not None:
            await run.steps.let_steps_finish()
        raise
    else:
        if run.steps is not None:
            await run.steps.let_steps_finish()
        return result
    finally:
        run.main_task = None


def _delivered_arguments(run: TaskRun) -> tuple[Args, Kwargs]:
    """Decode a run's arguments again, because the task may have changed them in place."""
    if run.body is None:  # Celery's tracer was called without a message.
        return deepcopy((run.request.args, run.request.kwargs))
    payload = loads(*run.body, prepare_accept_content(run.task.app.conf.accept_content))
    if isinstance(payload, dict):  # Protocol 1.
        return payload.get("args", ()), payload.get("kwargs", {})
    return payload[0], payload[1]


def _time_limit_s(run: TaskRun) -> float:
    sent_hard, sent_soft = run.request.timelimit or (None, None)
    soft = sent_soft or run.task.soft_time_limit or POOL_TIME_LIMITS[0]
    hard = sent_hard or run.task.time_limit or POOL_TIME_LIMITS[1]
    return min(map(float, filter(None, (soft, hard))), default=math.inf)


@cache
def _warn_of_local_store(task: str) -> None:
    emit("tasks", "steps.local", task=task)


class ResumableRun:
    """The checkpoints of a running task. Leaving it as a context stores how the run has ended.

    Several coroutines or threads can perform steps at once. Methods that use the store wait while it is unavailable,
    and raise `Interruption` if the task must stop.

    Attributes:
        journal, codec, failures: Available once it is open.
        is_unwinding: Whether an `Interruption` has been raised.
        is_compensating: Whether a `Cancellation` has been raised.
    """

    journal: ClaimedJournal
    codec: ValueCodec
    failures: FailureLedger

    def __init__(self, run: TaskRun, flow: FlowControl) -> None:
        self._run, self.flow = run, flow
        self._store = JournalStore(flow.context)
        request, info = run.request, run.request.delivery_info or {}
        self._arguments = _delivered_arguments(run)
        headers = {
            **(request.headers or {}),
            "task": run.task.name,
            "id": request.id,
            "retries": request.retries,
        }
        self._message = message = TaskMessage(headers=headers)
        call = [request.replaced_task_nesting or 0, message.revision or 0, *self._arguments]
        names = (run.task.name, *(run.policy.former_names or ()))
        fingerprints = [digest_of_arguments([name, *call]) for name in names]
        crashes = info.get("deliveries") or 0
        self._delivery = Delivery(message, fingerprints, crashes, bool(crashes or info.get("redelivered")))
        self._queue = str(info.get("queue") or info.get("routing_key") or "")
        self._time_limit_s = _time_limit_s(run)
        self._owner = uuid4().hex
        self._writing = threading.RLock()
        self._database_work = SqlAlchemyWork()
        #: The names that this run has used.
        self._names: set[str] = set()
        #: The scopes whose work is in progress, apart from those that are waiting for the run to stop.
        self._running: set[Scope] = set()
        self._waits: set[Wait] = set()
        self._scopes_entered = 0
        self._retried_calls: Counter[str] = Counter()
        self._checkpoint_at, self._longest_gap_s, self._asked_at = run.started_at, 0.0, math.inf
        self.is_open = self.is_unwinding = self.is_compensating = False
        self._has_progressed = self._is_ending = self._has_left = False
        #: Why the run has to stop. It stays set, so that a task cannot continue by catching `Interruption`.
        self._stop: Exception | None = None
        self._parked_at: Wait | None = None

    @property
    def task_name(self) -> str:
        """The name of the running task."""
        return self._message.name

    @property
    def broker(self) -> BrokerCapabilities:
        """What the task's broker can do."""
        return capabilities_of(str(self._run.task.app.conf.broker_write_url or ""))

    def now(self) -> float:
        """Return the store's time in epoch seconds."""
        return self._store.now()

    def refusal(self, code: str, message: str, *, fix: str) -> StepError:
        """Return an error that fails the task. If `except Exception` catches it, the task stops at its next step."""
        error = StepError(code, message, at=self.task_name, fix=fix)
        self._stop = self._stop or error
        for scope in self.scopes():
            scope.is_interrupted = True
        return error

    @property
    def is_refused(self) -> bool:
        """Whether the task will fail with a `StepError`, whatever it does."""
        return isinstance(self._stop, StepError)

    def origin_of_replacement(self) -> str | None:
        """Return the key for the task's replacement, if it has checkpoints. Raise a refusal that it has caught."""
        if isinstance(self._stop, StepError):
            raise self._stop
        return self._key(f"\treplacement {self._message.generation}") if self.is_open else None

    # Opening.

    async def open(self, mode: Mode) -> None:
        """Claim the journal, unless this run already has."""
        watch_sqlalchemy(self._database_work)
        if not self.is_open:
            await self.request(mode, self._claim)
        if self.is_refused or (self._stop is not None and not self.journal_is_ours):
            await self._halt(mode)

    @property
    def journal_is_ours(self) -> bool:
        """Whether the results of running steps can still be stored."""
        return self.is_open and self.journal.is_writable and not self._has_left

    def open_or_defer(self) -> None:
        """Claim the journal before the task's function starts. During an outage, the task waits at the broker."""
        try:
            self._claim()
        except CoordinationUnavailable as error:
            message = f"{self.task_name} is deferred because its checkpoints cannot be read: {error.message}"
            raise Blocked("TASK-027", message, wait=OUTAGE_WAIT, at=error.at, fix=error.fix) from error
        if self._stop is not None:
            raise Interruption(str(self._stop))

    def _claim(self) -> None:
        with self._writing:
            if self.is_open or self._stop is not None:
                return
            claimed = claim(self._store, self._delivery, self._owner)
            head, task, request = claimed.slot.head, self._run.task, self._run.request
            if head is None:
                self._stop = self._missing_journal_error()
                return
            self.journal = ClaimedJournal(self._store, claimed)
            is_pickled = bool(self._run.policy.pickle)
            self.codec = ValueCodec(task.app, head.task, head.id, task.serializer, is_pickled=is_pickled)
            self.failures = FailureLedger(self.journal, self.codec)
            vars(request)[_FORGIVEN_FIELD] = head.forgiven
            # Retries and deferrals copy these from the request.
            request.headers, request.expires = dict(request.headers or {}), None
            following = TaskMessage(headers=request.headers)
            following.resume = (self._message.resume or wire.Resume("", 0, ""))._replace(journal=head.id)
            following.rewind = following.until = None
            if claimed.verdict == "resend":
                self._has_progressed = head.has_progressed
                self._stop = self._suspension("crash", "its previous run was cut short")
            elif claimed.verdict == "outdated":
                self._stop = Superseded(request.id)
            elif claimed.verdict == "cancelled":
                self._stop = Cancelled()
            self.is_open = True
        if self.flow.context.store_may_be_unreachable_for_workers:
            _warn_of_local_store(task.name)

    def _missing_journal_error(self) -> StepError:
        emit("tasks", "steps.missing", task=self.task_name, task_id=self._message.id)
        return StepError(
            "TASK-029",
            "the task has started before, but its checkpoints are not in the coordination store",
            at=self.task_name,
            fix="give all workers the same coordination store, and replay the task. If the checkpoints are lost, "
            "replay it with --from-start, which repeats all steps with new idempotency keys",
        )

    # Names and scopes.

    def scopes(self) -> list[Scope]:
        """Return the scopes that the caller is in, starting with the innermost."""
        return list(enclosing_scopes(self))

    def full_name(self, name: str) -> str:
        """Return the name under which a step of the caller is stored. Inside an item, it has that item's prefix."""
        return next((scope.prefix for scope in enclosing_scopes(self) if scope.kind == "item"), "") + name

    def is_used(self, full_name: str) -> bool:
        """Return whether this run has performed a step of this name."""
        return full_name in self._names

    def count_retried_call(self, name: str) -> int:
        """Return the number of this call among those of one retried function in the caller's scope, starting at 1."""
        calls = next((scope.retried_calls for scope in self.scopes()), self._retried_calls)
        calls[name] += 1
        return calls[name]

    def key(self, name: str) -> str:
        """Return the idempotency key for a name in the caller's scope."""
        items = [scope.prefix for scope in self.scopes() if scope.kind == "iteration"]
        return self._key("".join(items if self.journal.head.has_item_keys else ()) + self.full_name(name))

    def _key(self, name: str) -> str:
        head = self.journal.head
        return str(uuid5(UUID(head.id), f"{head.epoch}:{name}"))

    def new_entry(self, full_name: str, kind: Kind) -> Entry:
        """Return an entry that starts now, in the caller's scope."""
        if len(self.journal) >= MAX_STEPS:
            raise self._limit_error(full_name, f"{MAX_STEPS} steps")
        within = tuple((scope.name, scope.item) for scope in reversed(self.scopes()) if scope.kind != "step")
        return Entry(full_name, kind, self.journal.next_order(), self.now(), within=within)

    @contextmanager
    def running(self, scope: Scope) -> Iterator[None]:
        """Run a block in a scope. If it raises, the steps inside it can be tried again."""
        token = SCOPE.set(scope)
        self._running.add(scope)
        self._scopes_entered += 1
        try:
            yield
        except BaseException:
            self.release_names(scope)
            raise
        finally:
            scope.has_ended = True
            self._running.discard(scope)
            with suppress(ValueError):  # An abandoned coroutine is closed in another context.
                SCOPE.reset(token)

    def new_scope(self, full_name: str, **fields: Any) -> Scope:
        """Return a scope inside the caller's."""
        return Scope(
            self, next(enclosing_scopes(self), None), fields.pop("kind", "step"), full_name, **fields
        )

    def release_names(self, scope: Scope) -> None:
        """Let the names that were used inside a scope be used again."""
        if scope.names:
            self._names.difference_update(scope.names)
            self.failures.reset(scope.names)
            scope.names.clear()

    def begin(self, full_name: str, kind: Kind, scopes: list[Scope]) -> Entry:
        """Return what is stored of a step, or else a new entry.

        Raises:
            StepError: If this run has used the name before, the task has too many steps, or a transaction is open.
        """
        self.refuse_open_transaction(full_name)
        if full_name in self._names:
            raise self.refusal(
                "TASK-020",
                f'the step "{full_name}" was used twice in one run',
                fix='give each step its own name, such as f"turn-{number}", or loop with celeriac.for_each()',
            )
        entry = self.journal.find(full_name)
        if entry is None or entry.kind != kind:
            entry = self.new_entry(full_name, kind)
        self._names.add(full_name)
        for scope in scopes:
            scope.names.append(full_name)
            scope.has_step = scope.has_step or kind != "sleep"
            if scope.kind == "item":
                break
        if entry.done:
            # Release 0.2 keeps the steps of finished items. A later item must not receive their values.
            for inner in self.journal.settled_entries():
                if dict(inner.within).get(full_name, entry.done) < entry.done:
                    self._names.add(inner.name)
        return entry

    def release_name(self, full_name: str) -> None:
        """Allow another attempt at a step that has raised."""
        self._names.discard(full_name)

    def refuse_open_transaction(self, full_name: str) -> None:
        """Raise `StepError` if a checkpoint here would record work that can still be rolled back."""
        is_open = any(check() for check in TRANSACTION_CHECKS)
        if is_open or self._database_work.has_uncommitted_changes(self.scopes):
            raise self.refusal(
                "TASK-025",
                f'the step "{full_name}" is inside a database transaction, whose rollback would undo finished work',
                fix="begin and commit the transaction inside the step's function, or inside the loop's body",
            )

    # Performing steps.

    async def perform(
        self,
        mode: Mode,
        name: str,
        kind: Kind,
        work: Callable[[Entry], Awaitable[Entry]],
        *,
        is_compensation: bool = False,
    ) -> Entry:
        """Return a step's finished entry, or raise its failure. If neither is stored, `work` produces it."""
        full_name, outer = self.full_name(name), self.scopes()
        scope = self.new_scope(full_name, is_compensation=is_compensation)
        with self.running(scope):
            await self.open(mode)
            entry, started = self.begin(full_name, kind, outer), time.monotonic()
            try:
                await self._repeat_stored_failure(mode, full_name)
                if entry.finished_at is not None:
                    return entry
                await self.start(mode, full_name)
                entry = await work(entry)
                await self.finish(mode, scope, entry)
            except BaseException as error:
                self.release_name(full_name)
                if self._is_result(error) and not (
                    scope.is_interrupted or self.is_unwinding or self.is_refused
                ):
                    self.release_names(scope)
                    # The timeout that has cancelled it may also cover earlier steps, which a later run skips.
                    since = self._run.started_at if isinstance(error, asyncio.CancelledError) else started
                    self.failures.record(entry, error, time.monotonic() - since)
                raise
        await self.reach_checkpoint(mode, full_name, entry.done)
        return entry

    @staticmethod
    def _is_result(error: BaseException) -> bool:
        is_control_flow = isinstance(error, TaskPredicate | NotNow | MemoryError)
        return isinstance(error, Exception | asyncio.CancelledError) and not is_control_flow

    async def _repeat_stored_failure(self, mode: Mode, full_name: str) -> None:
        if (stored := self.failures.stored_failure(full_name)) is None:
            return
        entry, error = stored
        if not isinstance(error, asyncio.CancelledError):
            if mode.is_async and (earlier := self.failures.count_faster_failures(entry)):
                # `gather` raises whichever failure comes first.
                await mode.pause(earlier * _POLL_S)
            raise error
        # Only the timeout or the task group that cancelled the step can raise what the task then saw.
        if mode.is_async:
            await mode.pause(entry.duration_s * 1.1 + 1)

    async def start(self, mode: Mode, full_name: str) -> None:
        """Prepare for new work: store the failures that have led here, and stop if the task must."""
        if self.failures.begin(full_name, self.now(), is_main=self._is_main_caller()):
            await self.write(mode)
        await self.stop_before_work(mode)

    async def finish(self, mode: Mode, scope: Scope, entry: Entry) -> None:
        """Store an entry whose work has ended.

        Raises:
            StepError: If a transaction is open, or the task's values are too large in total.
        """
        await self.require_complete(mode, scope)
        if self.journal.size + entry.size > MAX_TOTAL_BYTES:
            raise self._limit_error(entry.name, f"{format_size(MAX_TOTAL_BYTES)} of values")
        self.journal.note(entry, lambda other: entry.name in dict(other.within))
        self.note_progress(resets_retries=entry.kind != "sleep" or entry.event is not None)
        await self.write(mode)

    async def require_complete(self, mode: Mode, scope: Scope) -> None:
        """Raise unless the work of a scope that has returned is complete and committed."""
        if scope.is_interrupted:
            await self._halt(mode)
        self.refuse_open_transaction(scope.name)

    def note_progress(self, *, resets_retries: bool = True) -> None:
        """Record that a step or an item has finished. The next write includes that."""
        now = time.monotonic()
        self._longest_gap_s, self._checkpoint_at = max(self._longest_gap_s, now - self._checkpoint_at), now
        self._has_progressed = True
        if resets_retries:
            vars(self._run.request)[_FORGIVEN_FIELD] = self._message.retries

    def _is_main_caller(self) -> bool:
        if asyncio._get_running_loop() is not None:
            return asyncio.current_task() is self._run.main_task
        return self._run.task.request is self._run.request

    def _limit_error(self, full_name: str, limit: str) -> StepError:
        return self.refusal(
            "TASK-024",
            f'the step "{full_name}" exceeds the limit of {limit} for one task',
            fix="loop with celeriac.for_each(), which keeps only the steps of the current item, or split the task",
        )

    # Using the store.

    async def write(self, mode: Mode, **changes: Any) -> None:
        """Store the entries that have been noted."""
        await self.request(mode, partial(self._write, **changes))
        if self._stop is not None and not self.journal_is_ours:
            await self._halt(mode)

    async def request(self, mode: Mode, function: Callable[[], T]) -> T:
        """Call a function that uses the store, again and again until the store is available."""
        backoff = Backoff(0.1, 2.0)
        while not self._has_left:
            try:
                return await mode.request(function)
            except CoordinationUnavailable as error:
                fields = {"task": self.task_name, "task_id": self._message.id, "error": error.message}
                emit("tasks", "steps.waiting", **fields)
            if SLOT.is_worker_draining:
                self._stop = self._stop or self._suspension("shutdown", "its worker is shutting down")
                await self._halt(mode)
            await mode.pause(backoff.next_delay_s())
        raise Interruption("the task has ended")

    def _write(self, **changes: Any) -> None:
        with self._writing:
            if not self._has_left:
                self._write_head(**changes)

    def _write_head(self, **changes: Any) -> None:
        if self._has_progressed:
            at = self.now() - (time.monotonic() - self._checkpoint_at)
            changes |= {
                "has_progressed": True,
                "checkpoint_at": at,
                "forgiven": vars(self._run.request)[_FORGIVEN_FIELD],
            }
        try:
            self.journal.write(**changes)
        except JournalLost as lost:
            if lost.current is None:
                self._stop = self._missing_journal_error()
            else:
                self._stop = (
                    Cancelled() if lost.current.state == "cancelled" else Superseded(self._message.id)
                )

    # Stopping.

    async def reach_checkpoint(self, mode: Mode, full_name: str, done: int = 0) -> None:
        """Stop here if the worker is draining, the task is paused or a listener asks for it."""
        if CHECKPOINT_LISTENERS:
            checkpoint = Checkpoint(self.task_name, self._message.id, full_name, done)
            if any([listener(checkpoint) for listener in CHECKPOINT_LISTENERS]):  # noqa: C419 - call them all
                self._stop = self._stop or self._suspension("test", "a test has interrupted it")
        await self._stop_if_asked(mode, self._requested_suspension())

    async def stop_before_work(self, mode: Mode) -> None:
        """Stop instead of beginning a step or an item, also if that could outlast the time limit."""
        age_s = time.monotonic() - self._run.started_at
        is_old = age_s + max(self._time_limit_s / 2, 2 * self._longest_gap_s) > self._time_limit_s
        if is_old and self._has_progressed and self.journal_is_ours:
            self._stop = self._stop or self._suspension("age", "its time limit is near")
        await self._stop_if_asked(mode, self._requested_suspension())
        await self.unwind_if_cancelled(mode)
        # A step that is running may finish the steps inside it, but nothing else begins.
        scopes = self.scopes()
        may_continue = len(scopes) > 1 and not any(scope.kind == "item" for scope in scopes)
        if self._is_ending and not (may_continue or any(scope.is_compensation for scope in scopes)):
            raise Interruption("the task has ended")

    def _requested_suspension(self) -> Suspension | None:
        if not self.journal_is_ours:
            return None
        if self._delivery.crashes and self._has_progressed:
            # Only a new message has no crashes.
            return self._suspension("crash", "it has made progress since its worker crashed")
        if SLOT.is_worker_draining:
            return self._suspension("shutdown", "its worker is shutting down")
        pause = self.flow.steering.find_pause_target_for_task(
            self.task_name, self._message.key or "", self._queue
        )
        if pause is None:
            return None
        wait = _QUEUE_PAUSE_WAIT if pause.startswith("queue:") else timedelta()
        return self._suspension("pause", f"{pause} is paused", wait)

    async def _stop_if_asked(self, mode: Mode, requested: Suspension | None) -> None:
        if requested is None:
            self._asked_at = math.inf
        elif self._stop is None:
            self._asked_at = min(self._asked_at, time.monotonic())
            scopes = self.scopes()
            is_in_item = any(scope.kind == "item" for scope in scopes)
            may_finish_item = is_in_item and time.monotonic() < self._asked_at + _ITEM_GRACE_S
            # The crash count is reset at once, because the item may crash again after each of its steps.
            if (requested.cause == "crash" or not may_finish_item) and (
                mode.can_wait_for_others or self._running.issubset(scopes)
            ):
                self._stop = requested
        if self._stop is not None or self._has_left:
            await self._halt(mode)

    async def unwind_if_cancelled(self, mode: Mode) -> None:
        """Raise `Cancellation` if the task has been asked to compensate, unless the caller is doing that."""
        if self.journal.head.is_cancelling and not any(scope.is_compensation for scope in self.scopes()):
            await self._wait_for_other_steps(mode)
            self.is_compensating = True
            raise Cancellation("the task was cancelled")

    async def _halt(self, mode: Mode) -> None:
        """Raise `Interruption` once no other step is running."""
        for scope in self.scopes():
            scope.is_interrupted = True
        await self._wait_for_other_steps(mode)
        main_task, was_unwinding, self.is_unwinding = self._run.main_task, self.is_unwinding, True
        if main_task is not None and not was_unwinding and mode.is_async and not self._is_main_caller():
            # `gather(return_exceptions=True)` would hand the interruption to the task as a result.
            main_task.cancel()
        raise Interruption(str(self._stop or "the task has ended"))

    async def _wait_for_other_steps(self, mode: Mode) -> None:
        self._running.difference_update(self.scopes())
        while self._running and self.journal_is_ours and mode.can_wait_for_others:
            await mode.pause(_POLL_S)

    async def let_steps_finish(self) -> None:
        """Wait for the steps that are still running although the task's coroutine has ended. No others begin."""
        self._is_ending = True
        while self._running and self.journal_is_ours:
            await asyncio.sleep(_POLL_S)

    def _suspension(self, cause: str, why: str, wait: timedelta = timedelta()) -> Suspension:
        suspension = Suspension(
            "TASK-028", f"it continues from its last checkpoint, because {why}", wait=wait
        )
        suspension.cause = cause
        return suspension

    # Waiting.

    def has_slept(self, wait: Wait) -> bool:
        """Return whether a sleep is over. The broker has timed its message, which an operator may have rescheduled."""
        resume = None if wait.is_new else self._message.resume
        return self.now() >= wait.until or bool(resume and resume.wakes == self._key(wait.name))

    @contextmanager
    def waiting(self, wait: Wait) -> Iterator[None]:
        """Let a suspension during the block end when `wait` does."""
        self._waits.add(wait)
        try:
            yield
        finally:
            self._waits.discard(wait)

    async def suspend_when_idle(self, mode: Mode, give_up_at: float) -> None:
        """Suspend the task until its first wait ends. While other steps run, wait in place until `give_up_at`."""
        own, entered = (
            self._running.intersection(self.scopes()),
            -1 if mode.is_async else self._scopes_entered,
        )
        self._running -= own
        try:
            # A coroutine that is between two steps gets the time to begin the second.
            while mode.can_wait_for_others and (self._running or entered != self._scopes_entered):
                if self._stop is not None or self._has_left:
                    break
                if self.now() >= give_up_at:
                    return
                await self.unwind_if_cancelled(mode)
                entered = self._scopes_entered
                await mode.pause(_POLL_S)
        finally:
            self._running |= own
        if self._is_ending:
            raise Interruption("the task has ended")
        self._stop = self._stop or self._suspension_for_waits()
        await self._halt(mode)

    def _suspension_for_waits(self) -> Suspension:
        waits, broker = sorted(self._waits, key=lambda wait: wait.until), self.broker
        first, left_s = waits[0], max(waits[0].until - self.now(), 0.0)
        awaited = [wait for wait in waits if wait.event]
        if awaited:
            left_s = min(left_s, _OTHER_EVENTS_S if len(awaited) > 1 else _LONGEST_PARKING_S)
            suspension = self._suspension("receive", f'it waits in "{awaited[0].name}"')
            self._parked_at = Wait(awaited[0].name, self.now() + left_s, awaited[0].event)
        elif self.journal.head.compensates and not broker.is_in_process:
            # A cancellation must wake it, and not every broker can deliver a delayed message early.
            suspension = self._suspension("sleep", f'it sleeps in "{first.name}"')
            self._parked_at = Wait(first.name, first.until, f"sleep={self._key(first.name)}")
        else:
            stage_s = min(left_s, broker.max_delay.total_seconds()) if broker.max_delay else left_s
            suspension = self._suspension("sleep", f'it sleeps in "{first.name}"', timedelta(seconds=stage_s))
            suspension.wakes = self._key(first.name) if stage_s == left_s else ""
            return suspension
        suspension.parked_for = timedelta(seconds=max(left_s, 0.001))
        return suspension

    # Ending.

    def __enter__(self) -> None:
        """Do nothing. The journal is opened when it is needed."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Store how the run has ended, and turn an interruption into the exception that the run path expects."""
        self._has_left = True
        stop_watching_sqlalchemy()
        if self.is_refused and isinstance(error, Ignore | Interruption | None):
            error = self._stop
        with self._writing:
            if self.is_open and self.journal.is_writable:
                self._store_end(error)
            stop = self._stop
        request = self._run.request
        if error is not None or stop is not None:
            # A retry sends these.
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
            self._direct_next_message(stop)
        elif isinstance(stop, Cancelled):
            emit("tasks", "steps.cancelled", task=self.task_name, task_id=request.id)
        raise stop from None

    def _direct_next_message(self, suspension: Suspension) -> None:
        if self.is_open and self.journal.head.is_cancelling and not self.is_compensating:
            suspension.wait, suspension.parked_for, suspension.wakes = timedelta(), timedelta(), ""
        elif suspension.parked_for and self._parked_at is not None:
            following = TaskMessage(headers=self._run.request.headers or {})
            following.after, following.until = [f"event/{self._parked_at.event}"], self._parked_at.until
            following.key = following.key or ""
            if following.place is None:  # Flow control then takes the time to be on this host's clock.
                following.until += time.time() - self.now()

    def _store_end(self, error: BaseException | None) -> None:
        is_failure = isinstance(error, Exception) and not isinstance(error, Ignore)
        is_last = error is None or isinstance(error, Ignore)
        is_last = is_last or (isinstance(error, Exception) and self._run.ends_without_dead_letter(error))
        has_compensated = self.is_compensating and (
            error is None or isinstance(error, Cancellation) or _has_only(error, Cancellation)
        )
        end = self.journal.cancel if has_compensated else self._finish
        try:
            if isinstance(self._stop, Suspension):
                self._write_head(state="suspended", cause=self._stop.cause)
            elif has_compensated:
                self._stop = Cancelled()
                end()
            elif is_last:
                end()
            else:
                assert error is not None
                self.failures.end_with(error)
                is_waiting = isinstance(error, NotNow)
                self._write_head(state="suspended" if is_waiting else "failed" if is_failure else "running")
        except CoordinationError as outage:
            emit("tasks", "steps.unstored", task_id=self._message.id, error=outage.message)
            if (is_last or has_compensated) and not isinstance(self._stop, Suspension):
                retry_in_background(end)

    def _finish(self) -> None:
        try:
            self.journal.finish()
        except JournalLost as lost:
            # If the journal has only disappeared, the task has still ended.
            if lost.current is not None:
                self._stop = (
                    Cancelled() if lost.current.state == "cancelled" else Superseded(self._message.id)
                )


def _has_only(error: BaseException, kind: type[BaseException]) -> bool:
    return isinstance(error, BaseExceptionGroup) and error.split(kind)[1] is None
