"""Notifications that wake idle consumers.

A transaction that notifies holds a server-wide lock until its commit has reached the disk. Notifications are therefore
sent after the commit, in a transaction that writes nothing. A process notifies each queue at most once in `COALESCE_S`,
and consumers fetch a second time that long after each notification.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from weakref import WeakKeyDictionary

from celeriac.errors import BrokerError, PlanError
from celeriac.plan.postgres import PostgresUrl
from celeriac.stores.forks import ProcessLocal, protect_inherited_from_gc, reset_after_fork, reset_if_forked
from celeriac.transports.postgres.database import BrokerDatabase, ConnectionOptions
from celeriac.transports.postgres.pacing import COALESCE_S

# isort: split
import psycopg

from celeriac.stores.postgres_connection import connect
from celeriac.stores.postgres_pool import ConnectionPool

#: How long the listener takes to notice that it is not needed, and how long it waits before it reconnects.
_CHECK_S = 0.25
_RECONNECT_S = 1.0
_QUEUES_REMEMBERED = 1000

#: Called with the name of a queue that may have new messages, or with None if any queue may have.
Subscriber = Callable[[str | None], None]


class QueueNotifier:
    """Sends one process's notifications, and receives them on one connection while there are subscribers.

    Attributes:
        is_listening: Whether notifications arrive. They do not behind a pooler or during an outage.
    """

    def __init__(self, url: PostgresUrl) -> None:
        self._url = url
        self._channel = f"celeriac_broker_{zlib.crc32(str(url.schema).encode()):08x}"
        self._session: object = None
        self._reset_after_fork()
        reset_after_fork(self, QueueNotifier._reset_after_fork)

    def _reset_after_fork(self) -> None:
        if self._session is not None:
            protect_inherited_from_gc(self._session)
        self._lock = threading.RLock()
        self._subscribers: list[Subscriber] = []
        self._listener: threading.Thread | None = None
        self._notified_at: dict[str, float] = {}
        self.is_listening = False

    def notify(self, database: BrokerDatabase, queues: Iterable[str]) -> None:
        """Wake the consumers of these queues. A failure is ignored, because they also poll."""
        now = time.monotonic()
        names = {name for name in queues if now - self._notified_at.get(name, -1.0) >= COALESCE_S}
        if len(self._notified_at) > _QUEUES_REMEMBERED:
            self._notified_at.clear()
        for name in names:
            self._notified_at[name] = now
            with suppress(BrokerError), database.borrow_connection() as session:
                session.fetch_value("SELECT pg_notify($1, $2)", self._channel, name)
            if not self.is_listening:
                self._call_subscribers(name)

    def subscribe(self, subscriber: Subscriber, options: ConnectionOptions) -> None:
        reset_if_forked()
        with self._lock:
            if subscriber not in self._subscribers:
                self._subscribers.append(subscriber)
            if self._listener is None:
                self._listener = threading.Thread(
                    target=self._listen_for_notifications,
                    args=(options,),
                    name="celeriac-broker-listener",
                    daemon=True,
                )
                self._listener.start()

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber. It is not called after this returns."""
        with self._lock, suppress(ValueError):
            self._subscribers.remove(subscriber)

    def _call_subscribers(self, queue: str | None) -> None:
        with self._lock:
            for subscriber in self._subscribers:
                subscriber(queue)

    def _listen_for_notifications(self, options: ConnectionOptions) -> None:
        while True:
            with self._lock:
                if not self._subscribers:
                    self._listener = None
                    return
            try:
                with closing(connect(self._url, options.connect_timeout, options.socket_timeout)) as session:
                    if session.is_pooled:
                        # `_listener` stays set, so that no other thread tries again.
                        return
                    self._session = session
                    session.execute(f"LISTEN {self._channel}")
                    self.is_listening = True
                    self._call_subscribers(None)
                    while self._subscribers:
                        for notification in session.notifies(timeout=_CHECK_S):
                            self._call_subscribers(notification.payload)
                            if not self._subscribers:
                                break
            except (psycopg.Error, PlanError, OSError):
                self.is_listening = False
                self._call_subscribers(None)
                time.sleep(_RECONNECT_S)
            finally:
                self.is_listening = False


_notifiers: WeakKeyDictionary[ConnectionPool, dict[str | None, QueueNotifier]] = WeakKeyDictionary()
_notifiers_lock = ProcessLocal(threading.Lock)


def get_shared_notifier(database: BrokerDatabase) -> QueueNotifier:
    """Return this process's notifier for a broker."""
    with _notifiers_lock.get():
        by_schema = _notifiers.setdefault(database.pool, {})
        if database.url.schema not in by_schema:
            by_schema[database.url.schema] = QueueNotifier(database.url)
        return by_schema[database.url.schema]
