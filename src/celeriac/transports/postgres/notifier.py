"""Notifications that wake idle consumers.

A transaction that notifies holds a server-wide lock until its commit has reached the disk. Notifications are therefore
sent after the commit, in a transaction that writes nothing. A process notifies each queue at most once in `COALESCE_S`,
and consumers fetch a second time that long after each notification. A sender that has waited for a result since its
last notification notifies again, because it probably waits for this task too. A sender announces a burst in a second
notification. Consumers then fetch larger batches at intervals, and the sender notifies less often.
"""

import math
import threading
import time
import zlib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from celeriac.errors import BrokerError
from celeriac.system.forks import ProcessLocal
from celeriac.transports.postgres.database import BrokerDatabase
from celeriac.transports.postgres.pacing import BURST_COALESCE_S, BURST_LASTS_S, COALESCE_S

# isort: split
from celeriac.connections.postgres_listener import NotificationChannel, NotificationListener, Subscriber
from celeriac.connections.postgres_pool import ConnectionPool

_QUEUES_REMEMBERED = 1000
#: The prefix of a payload that announces a burst. Earlier releases ignore it as the name of an unknown queue.
_BURST = "\x01"


@dataclass(frozen=True)
class _Relay:
    """Passes queue names to a subscriber, and records the announcements of bursts."""

    notifier: QueueNotifier
    subscriber: Subscriber

    def __call__(self, payload: str | None) -> None:
        if payload is not None and payload.startswith(_BURST):
            self.notifier.record_burst(payload.removeprefix(_BURST))
        else:
            self.subscriber(payload)


class QueueNotifier:
    """Sends and receives one process's notifications. Each payload names a queue that may have new messages."""

    def __init__(self, listener: NotificationListener, schema: str | None) -> None:
        self._listener = listener
        self.channel = NotificationChannel(f"celeriac_broker_{zlib.crc32(str(schema).encode()):08x}")
        #: The time of each queue's latest notification, and for how long it covers the further sends of a burst.
        self._notified: dict[str, tuple[float, float]] = {}
        self._burst_at: dict[str, float] = {}

    @property
    def is_listening(self) -> bool:
        """Whether notifications arrive. They do not behind a pooler or during an outage."""
        return self._listener.is_listening(self.channel)

    def notify(self, database: BrokerDatabase, queues: Iterable[str], *, is_burst: bool = False) -> None:
        """Wake the consumers of these queues. A failure is ignored, because they also poll."""
        now = time.monotonic()
        waited_at = self._listener.unsubscribed_at
        # Many threads that each wait for their result send in quick succession too.
        is_burst = is_burst and now - waited_at > BURST_LASTS_S
        if len(self._notified) > _QUEUES_REMEMBERED:
            self._notified.clear()
        for name in set(queues):
            self._listener.dispatch(self.channel, name)
            notified_at, coalesce_s = self._notified.get(name, (-math.inf, 0.0))
            if notified_at <= max(now - (coalesce_s if is_burst else COALESCE_S), waited_at):
                self._notified[name] = now, BURST_COALESCE_S if is_burst else COALESCE_S
                with suppress(BrokerError), database.borrow_connection() as session:
                    if is_burst:
                        statement = "SELECT pg_notify($1, $2), pg_notify($1, $3)"
                        session.fetch_value(statement, self.channel.name, _BURST + name, name)
                    else:
                        session.fetch_value("SELECT pg_notify($1, $2)", self.channel.name, name)

    def record_burst(self, queue: str) -> None:
        if len(self._burst_at) > _QUEUES_REMEMBERED:
            self._burst_at.clear()
        self._burst_at[queue] = time.monotonic()

    def last_burst_at(self, queues: Iterable[str]) -> float:
        """Return when a sender last announced a burst to one of these queues."""
        return max((self._burst_at.get(queue, -math.inf) for queue in queues), default=-math.inf)

    def subscribe(self, subscriber: Subscriber) -> None:
        self._listener.subscribe(self.channel, _Relay(self, subscriber))

    def unsubscribe(self, subscriber: Subscriber) -> None:
        """Remove a subscriber. It is not called after this returns."""
        self._listener.unsubscribe(self.channel, _Relay(self, subscriber))


_notifiers: WeakKeyDictionary[ConnectionPool, dict[str | None, QueueNotifier]] = WeakKeyDictionary()
_notifiers_lock = ProcessLocal(threading.Lock)


def get_shared_notifier(database: BrokerDatabase) -> QueueNotifier:
    """Return this process's notifier for a broker."""
    with _notifiers_lock.get():
        by_schema = _notifiers.setdefault(database.pool, {})
        if database.url.schema not in by_schema:
            by_schema[database.url.schema] = QueueNotifier(database.pool.listener, database.url.schema)
        return by_schema[database.url.schema]
