"""Notifications that wake idle consumers.

A transaction that notifies holds a server-wide lock until its commit has reached the disk. Notifications are therefore
sent after the commit, in a transaction that writes nothing. A process notifies each queue at most once in `COALESCE_S`,
and consumers fetch a second time that long after each notification.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Iterable
from contextlib import suppress
from weakref import WeakKeyDictionary

from celeriac.errors import BrokerError
from celeriac.system.forks import ProcessLocal
from celeriac.transports.postgres.database import BrokerDatabase
from celeriac.transports.postgres.pacing import COALESCE_S

# isort: split
from celeriac.stores.postgres_listener import NotificationChannel, NotificationListener, Subscriber
from celeriac.stores.postgres_pool import ConnectionPool

_QUEUES_REMEMBERED = 1000


class QueueNotifier:
    """Sends and receives one process's notifications. Each payload names a queue that may have new messages."""

    def __init__(self, listener: NotificationListener, schema: str | None) -> None:
        self._listener = listener
        self.channel = NotificationChannel(f"celeriac_broker_{zlib.crc32(str(schema).encode()):08x}")
        self._notified_at: dict[str, float] = {}

    @property
    def is_listening(self) -> bool:
        """Whether notifications arrive. They do not behind a pooler or during an outage."""
        return self._listener.is_listening(self.channel)

    def notify(self, database: BrokerDatabase, queues: Iterable[str]) -> None:
        """Wake the consumers of these queues. A failure is ignored, because they also poll."""
        now = time.monotonic()
        names = {name for name in queues if now - self._notified_at.get(name, -1.0) >= COALESCE_S}
        if len(self._notified_at) > _QUEUES_REMEMBERED:
            self._notified_at.clear()
        for name in names:
            self._notified_at[name] = now
            with suppress(BrokerError), database.borrow_connection() as session:
                session.fetch_value("SELECT pg_notify($1, $2)", self.channel.name, name)
            if not self.is_listening:
                self._listener.dispatch(self.channel, name)

    def subscribe(self, subscriber: Subscriber) -> None:
        self._listener.subscribe(self.channel, subscriber)

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber. It is not called after this returns."""
        self._listener.unsubscribe(self.channel, subscriber)


_notifiers: WeakKeyDictionary[ConnectionPool, dict[str | None, QueueNotifier]] = WeakKeyDictionary()
_notifiers_lock = ProcessLocal(threading.Lock)


def get_shared_notifier(database: BrokerDatabase) -> QueueNotifier:
    """Return this process's notifier for a broker."""
    with _notifiers_lock.get():
        by_schema = _notifiers.setdefault(database.pool, {})
        if database.url.schema not in by_schema:
            by_schema[database.url.schema] = QueueNotifier(database.pool.listener, database.url.schema)
        return by_schema[database.url.schema]
