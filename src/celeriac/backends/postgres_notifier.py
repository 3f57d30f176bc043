"""Notifications of new results on PostgreSQL."""

import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from celeriac.backends.postgres_database import (
    FINISHED_TASKS,
    PostgresDatabase,
    hash_task_id_for_notification,
)
from celeriac.system.forks import ProcessLocal, reset_after_fork, reset_if_forked

#: How often a waiter reads without a notification, because the listening connection may have been lost.
_FALLBACK_READ_S = 1.0
#: How often a waiter wakes up to run its caller's `on_interval` callback.
_PAUSE_S = 0.25


class ResultSubscription:
    """Wakes one waiting caller when a result that it subscribed to may have been stored."""

    def __init__(self, callback: Callable[[], None] | None = None) -> None:
        self._callback = callback
        self._notified = threading.Event()
        self._notified.set()
        self._next_read_at = 0.0

    def notify(self) -> None:
        self._notified.set()
        if self._callback is not None:
            self._callback()

    def has_changes(self) -> bool:
        now = time.monotonic()
        if not (self._notified.is_set() or now >= self._next_read_at):
            return False
        # Clear before the read, so that a result announced during it causes another read.
        self._notified.clear()
        self._next_read_at = now + _FALLBACK_READ_S
        return True

    def wait_for_change(self, waited_s: float, read_s: float, at_most_s: float) -> None:
        self._notified.wait(min(at_most_s, _PAUSE_S))


class ResultNotifier:
    """Notifies subscribers when their tasks finish. While the server is unavailable, subscribers poll instead."""

    def __init__(self, database: PostgresDatabase) -> None:
        self.database = database
        self._reset_after_fork()
        reset_after_fork(self, ResultNotifier._reset_after_fork)

    def _reset_after_fork(self) -> None:
        self._lock = threading.Lock()
        self._subscribers: dict[str, set[ResultSubscription]] = {}
        # The listener calls this object while holding its own lock, so `_lock` must not be held while calling it.
        self._waits_lock = threading.Lock()
        self._waits = 0

    @contextmanager
    def subscribe_to_tasks(
        self, task_ids: Iterable[str], callback: Callable[[], None] | None = None
    ) -> Iterator[ResultSubscription]:
        """Subscribe to tasks until the block ends. The listening thread calls `callback` for each notification."""
        reset_if_forked()
        subscriber, keys = (
            ResultSubscription(callback),
            [hash_task_id_for_notification(task_id) for task_id in task_ids],
        )
        with self._lock:
            for key in keys:
                self._subscribers.setdefault(key, set()).add(subscriber)
        try:
            self._count_wait(1)
            yield subscriber
        finally:
            with self._lock:
                for key in keys:
                    others = self._subscribers.get(key, set())
                    others.discard(subscriber)
                    if not others:
                        self._subscribers.pop(key, None)
            self._count_wait(-1)

    def _count_wait(self, change: int) -> None:
        with self._waits_lock:
            self._waits += change
            listener = self.database.listener
            (listener.subscribe if self._waits else listener.unsubscribe)(
                FINISHED_TASKS, self._notify_subscribers
            )

    def _notify_subscribers(self, payload: str | None) -> None:
        with self._lock:
            keys = self._subscribers if payload is None else payload.split()
            subscribers = {subscriber for key in keys for subscriber in self._subscribers.get(key, ())}
        for subscriber in subscribers:
            subscriber.notify()


_notifiers: weakref.WeakValueDictionary[str, ResultNotifier] = weakref.WeakValueDictionary()
_notifiers_lock = ProcessLocal(threading.Lock)


def get_notifier(url: str) -> ResultNotifier:
    """Return this process's notifier for a database.

    Raises:
        ResultsError: If the URL is invalid (RESULT-031).
    """
    with _notifiers_lock.get():
        notifier = _notifiers.get(url)
        if notifier is None:
            notifier = _notifiers[url] = ResultNotifier(PostgresDatabase(url))
        return notifier
