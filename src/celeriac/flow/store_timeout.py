"""Bounds the time that a sender spends on the coordination store, whatever the timeouts of its driver."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, TypeVar

from celeriac.errors import CoordinationUnavailable
from celeriac.stores.forks import ProcessLocal, delay_forks
from celeriac.stores.sqlite import LOCK_WAIT_S, MAX_LOCK_WAIT_S

T = TypeVar("T")
_Job = tuple[Callable[[], Any], Future[Any]]

#: After a timeout, sends skip the store for this long.
_SKIP_S = 2.0
_IDLE_EXIT_S = 60.0


class _DaemonThreadPool:
    """Daemon threads that are started on demand. A stuck one holds up neither other calls nor the process's exit."""

    def __init__(self) -> None:
        self._idle: list[queue.Queue[_Job]] = []
        self._lock = threading.Lock()

    def submit(self, function: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            inbox = self._idle.pop() if self._idle else None
        if inbox is None:
            inbox = queue.Queue()
            threading.Thread(
                target=self._run_submitted_calls, args=(inbox,), name="celeriac-admission", daemon=True
            ).start()
        inbox.put((function, future))
        return future

    def _run_submitted_calls(self, inbox: queue.Queue[_Job]) -> None:
        while True:
            try:
                function, future = inbox.get(timeout=_IDLE_EXIT_S)
            except queue.Empty:
                with self._lock:
                    if inbox in self._idle:
                        self._idle.remove(inbox)
                        return
                continue
            outcome: Callable[[Any], None]
            try:
                with delay_forks():
                    outcome, value = future.set_result, function()
            except BaseException as error:  # The caller raises it.
                outcome, value = future.set_exception, error
            with self._lock:
                self._idle.append(inbox)
            outcome(value)
            del function, future, outcome, value


class StoreTimeoutRunner:
    """Runs store operations with a timeout.

    Args:
        timeout_s: The time allowed for one operation.
        is_file: Whether the store is a SQLite file. Operations then run in the calling thread, and the timeout applies
            to each wait for another process's lock.
    """

    def __init__(self, timeout_s: float, *, is_file: bool = False) -> None:
        self._timeout_s = timeout_s
        self._is_file = is_file
        self._thread_pool = ProcessLocal(_DaemonThreadPool)
        self._skip_until = 0.0

    @property
    def is_skipping_store_after_timeout(self) -> bool:
        """Whether a recent timeout makes `run_with_timeout` fail without trying."""
        return time.monotonic() < self._skip_until

    def run_with_timeout(self, operation: Callable[[], T], messages: int = 1) -> T:
        """Return the result of an operation. One that handles many messages is given more time.

        Raises:
            CoordinationUnavailable: After a timeout. The operation may still take effect.
        """
        if not self.is_skipping_store_after_timeout:
            if self._is_file:
                return self._run_with_sqlite_lock_timeout(operation)
            try:
                future = self._thread_pool.get().submit(operation)
            except RuntimeError:  # No thread can be started while the interpreter is shutting down.
                return operation()
            if wait([future], self._timeout_s * (1 + messages // 100)).done:
                return future.result()
            self._skip_until = time.monotonic() + _SKIP_S
        raise CoordinationUnavailable(
            "COORD-010",
            f"the coordination store is unavailable: it did not respond within {self._timeout_s:g}s.",
            fix="check the server, or raise [sending].deadline",
        )

    def _run_with_sqlite_lock_timeout(self, operation: Callable[[], T]) -> T:
        started_at, token = time.monotonic(), MAX_LOCK_WAIT_S.set(self._timeout_s)
        try:
            return operation()
        except CoordinationUnavailable:
            if time.monotonic() - started_at >= min(self._timeout_s, LOCK_WAIT_S):
                self._skip_until = time.monotonic() + _SKIP_S
            raise
        finally:
            MAX_LOCK_WAIT_S.reset(token)
