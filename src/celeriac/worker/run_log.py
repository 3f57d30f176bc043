"""Reads and writes the run ids of `celeriac.worker.run_ids` at the broker."""

import hashlib
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Literal, NamedTuple

from kombu.connection import Connection
from kombu.message import Message
lazy from celery import Celery

from celeriac.events import emit
from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import Attempt
from celeriac.system.forks import ProcessLocal
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.driver import RunIdStore
from celeriac.transports.registry import driver_of
from celeriac.worker.crashes import source_queue_name
from celeriac.worker.run_ids import RunKind, Runs

#: The interval between attempts to store changes.
_RETRY_EVERY_S = 2.0
#: How long an unused connection stays open.
_IDLE_S = 5.0
_TIMEOUT_S = 10.0
#: Long enough for the restart of a server. A store that refuses for longer probably lacks a permission.
_GIVE_UP_AFTER_S = 1800.0
#: The number of tasks whose unstored changes are remembered. The oldest are dropped first.
_MAX_UNSTORED_TASKS = 10_000
#: A longer task id is replaced with its digest, because it becomes part of a queue name.
_MAX_ID_BYTES = 200
#: The entry of `delivery_info` with the ids that a slot's main process knows.
_HANDED_OVER = "known_runs"


class _Task(NamedTuple):
    queue: str
    task_id: str


class _Change(NamedTuple):
    """A write. "stop" replaces a run id with one of the kind `STOPPED`, if it is still there."""

    action: Literal["add", "remove", "stop", "clear"]
    run_id: str = ""


class _ProcessState:
    def __init__(self) -> None:
        self.connection: Connection | None = None
        self.connection_lock = threading.Lock()
        self.changes_lock = threading.RLock()
        self.unstored: dict[_Task, list[_Change]] = {}
        self.used_at = self.paused_until = self.insists_again_at = 0.0
        self.failing_since: float | None = None


class RunLog:
    """The run ids of an app's tasks. Thread-safe and fork-safe, and no method raises a broker's error.

    A change that cannot be stored is repeated in the background, and this process sees it meanwhile. On a broker that
    has no store, each worker therefore counts the crashes that it has seen itself.
    """

    def __init__(self, app: Celery) -> None:
        self._app = weakref.proxy(app)
        self._state = ProcessLocal(_ProcessState)
        self._loop = BackgroundLoop("run-ids", self._maintain, _RETRY_EVERY_S, first_delay_s=_RETRY_EVERY_S)
        connection = app.connection_for_write()
        self._driver = driver_of(connection)
        self._has_store = self._driver.run_id_store(connection) is not None

    def read(self, message: Message) -> set[str]:
        """Return the run ids of a message's task, as far as they are known."""
        task = _task_of(message)
        ids = set[str]()
        if _HANDED_OVER in message.delivery_info:
            self._state.get().unstored.pop(task, None)
            return set(message.delivery_info[_HANDED_OVER])
        if self._has_store:
            with suppress(Exception):
                ids = self._call(lambda store: store.read(*task))
        return self._with_unstored_changes(task, ids)

    def count(self, message: Message, *, has_reconnected: bool) -> int | None:
        """Return how many run ids the broker has for a message's task, or None if they cannot be read.

        Args:
            has_reconnected: Whether an outage has just ended, which may have broken this log's connection too.
        """
        state = self._state.get()
        ignores_pause = has_reconnected and time.monotonic() >= state.insists_again_at
        for _ in range(2 if ignores_pause else 1):
            if ignores_pause:
                state.paused_until = 0.0
            with suppress(Exception):
                return len(self._call(lambda store: store.read(*_task_of(message))))
        if ignores_pause:
            # Each further redelivery would stall the worker's event loop for as long again.
            state.insists_again_at = state.paused_until
        return None

    def hand_over(self, message: Message) -> None:
        """Attach the ids that only this process knows to a redelivery that one of its slots will run."""
        if not self._has_store:
            message.delivery_info.pop(_HANDED_OVER, None)
            message.delivery_info[_HANDED_OVER] = sorted(self.read(message))

    def take_back(self, message: Message, *, has_crashed: bool) -> None:
        """Record the end of a slot's run, if the slot has no store in which to record it."""
        if self._has_store:
            return
        message.delivery_info.pop(_HANDED_OVER, None)
        if has_crashed:
            self.record_crash(message)
        else:
            self._write(message, _Change("clear"))

    def record_start(self, message: Message) -> None:
        """Record that a task is starting, unless this is its first delivery."""
        if self._has_store and (runs := Runs.of(message)) is not None:
            self._write(message, _Change("add", runs.own))

    def record_crash(self, message: Message) -> int:
        """Record that a run has ended without an outcome, and return the task's crashes. This can be repeated."""
        started = Runs.of(message)
        # The inline worker of a test, and an application's own consumer, do not read a redelivery's ids.
        earlier = () if started else self.read(message)
        runs = (started or (Runs.after(earlier) if earlier else Runs())).as_kind(RunKind.CRASHED)
        if runs != started:
            removal = [_Change("remove", started.own)] if started and self._has_store else []
            self._write(message, _Change("add", runs.own), *removal)
            runs.attach_to(message)
        ids = self._with_unstored_changes(_task_of(message), {runs.own, *runs.earlier})
        return Runs(earlier=frozenset(ids)).crashes

    def record_stop(self, message: Message, *, is_deferred: bool = False) -> None:
        """Remove the id of a run that has not crashed, although its task has not ended."""
        runs = Runs.of(message)
        if self._has_store and runs is not None and runs.own[0] != RunKind.CRASHED:
            self._write(message, _Change("remove" if is_deferred else "stop", runs.own))

    def record_first_stop(self, message: Message) -> None:
        """Record that a first delivery has started and was stopped, which otherwise leaves no trace."""
        self._write(message, _Change("add", Runs().as_kind(RunKind.STOPPED).own))

    def record_end(self, message: Message) -> None:
        """Delete the run ids of an attempt that has ended."""
        if Runs.of(message) is not None:
            self._write(message, _Change("clear"))

    def _with_unstored_changes(self, task: _Task, ids: set[str]) -> set[str]:
        for action, run_id in list(self._state.get().unstored.get(task, ())):
            if action == "clear":
                ids = set()
            elif action == "add":
                ids = ids | {run_id}
            else:
                ids = ids - {run_id}
        return ids

    def _write(self, message: Message, *changes: _Change) -> None:
        task = _task_of(message)
        state = self._state.get()
        with state.changes_lock:
            unstored = state.unstored.setdefault(task, [])
            unstored += changes
            if len(state.unstored) > _MAX_UNSTORED_TASKS:
                del state.unstored[next(iter(state.unstored))]
            if not self._has_store and changes[-1].action == "clear":
                del state.unstored[task]
        if self._has_store:
            self._store_changes(task)

    def _store_changes(self, task: _Task) -> bool:
        """Store a task's changes in order, and return whether that has succeeded."""
        state = self._state.get()

        def store_all(store: RunIdStore) -> None:
            while changes := state.unstored.get(task):
                _apply(store, task, changes[0])
                with state.changes_lock:
                    del changes[0]
                    if not changes:
                        state.unstored.pop(task, None)

        try:
            self._call(store_all)
        except Exception:
            self._loop.start()
            return False
        return True

    def _call[T](self, request: Callable[[RunIdStore], T]) -> T:
        state = self._state.get()
        started_at = time.monotonic()
        # After a timeout, further requests would stall the worker's event loop for as long again.
        if started_at < state.paused_until or not state.connection_lock.acquire(timeout=_TIMEOUT_S):
            raise TimeoutError("the broker is not responding")
        try:
            if state.connection is None:
                timeouts = {"read_timeout": _TIMEOUT_S, "write_timeout": _TIMEOUT_S}
                options = timeouts | self._app.conf.broker_transport_options
                state.connection = self._app.connection_for_write(transport_options=options)
                state.connection.ensure_connection(max_retries=1, interval_start=0)
            store = self._driver.run_id_store(state.connection)
            assert store is not None
            reply = request(store)
        except Exception as error:
            connection = state.connection
            state.connection = None
            if connection is not None:
                connection.collect()
            state.paused_until = 2 * time.monotonic() - started_at
            if state.failing_since is None:
                state.failing_since = started_at
                emit("broker", self._driver.run_id_error_event, error=getattr(error, "message", error))
            raise
        else:
            state.failing_since = None
            return reply
        finally:
            state.used_at = time.monotonic()
            state.connection_lock.release()
            self._loop.start()

    def _maintain(self) -> None:
        """Repeat the unstored changes. Without any, close an idle connection and stop."""
        state = self._state.get()
        for task in list(state.unstored):
            if self._store_changes(task):
                continue
            with state.changes_lock:
                changes = state.unstored.pop(task, None)
                # The others go first next time, because only this task's queue may be unavailable.
                if (
                    changes
                    and time.monotonic() - (state.failing_since or time.monotonic()) < _GIVE_UP_AFTER_S
                ):
                    state.unstored[task] = changes
            break
        with state.connection_lock, state.changes_lock:
            if state.unstored or time.monotonic() - state.used_at < _IDLE_S:
                return
            self._loop.stop()
            connection = state.connection
            state.connection = None
        if connection is not None:
            with suppress(Exception):
                connection.release()


def _apply(store: RunIdStore, task: _Task, change: _Change) -> None:
    if change.action == "add":
        store.add(*task, change.run_id)
    elif change.action == "clear":
        store.clear(*task)
    elif store.remove(*task, change.run_id) and change.action == "stop":
        store.add(*task, RunKind.STOPPED + change.run_id[1:])


def run_ids_key(message: TaskMessage) -> str:
    """Return the key of the run ids of a named call's attempt. All copies of its message count crashes together."""
    attempt = Attempt.of(message)
    return wire.derived_name(message.id, message.call, attempt.generation, attempt.retries)


def _task_of(message: Message) -> _Task:
    task = TaskMessage(headers=message.headers or {})
    if task.call is not None:
        return _Task(source_queue_name(message), run_ids_key(task))
    task_id = str(task.headers.get("id") or message.properties.get("correlation_id"))
    encoded = task_id.encode(errors="replace")
    if len(encoded) > _MAX_ID_BYTES or not task_id.isprintable():
        task_id = hashlib.sha256(encoded).hexdigest()
    return _Task(source_queue_name(message), task_id)


_LOGS: weakref.WeakKeyDictionary[Celery, RunLog] = weakref.WeakKeyDictionary()


def run_log_of(app: Celery) -> RunLog:
    """Return an app's run log."""
    return _LOGS.get(app) or _LOGS.setdefault(app, RunLog(app))


def forget_run_log(app: Celery) -> None:
    """Drop an app's run log, because the app has changed its broker."""
    _LOGS.pop(app, None)
