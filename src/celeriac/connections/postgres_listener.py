"""LISTEN on one connection per process, for the broker and the result backend."""

import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple
from uuid import uuid4

import psycopg

from celeriac.connections.postgres_connection import AutocommitConnection, seconds_since_refusal
from celeriac.errors import PlanError
from celeriac.plan.postgres import PostgresUrl
from celeriac.system.backoff import Backoff, idle_poll_interval_s
from celeriac.system.forks import protect_inherited_from_gc, reset_after_fork, reset_if_forked
from celeriac.system.polling import wait_until_readable
from celeriac.system.waker import EventLoopWaker

#: How long the listener takes to notice that it should stop listening, or can listen again.
_CHECK_S = 1.0
#: The first interval between the calls of a polled channel's subscribers. It grows until there is a new subscriber.
_POLL_S = 0.1
#: How long a pooler has to provide a second session, and then to pass on a notification.
_PROBE_TIMEOUT_S = 2.0
#: How long the connection may be silent before it is tested, and how long the server has to answer.
PING_AFTER_S, REPLY_TIMEOUT_S = 5.0, 6.0
_CONNECT_TIMEOUT_S = 10.0
#: Listening only saves time, so it leaves its connection to others for this long after the server ran out of them.
_YIELD_S = 30.0

#: Called with the payload of a notification, or with None if notifications may have been missed.
Subscriber = Callable[[str | None], None]


class NotificationChannel(NamedTuple):
    """A channel of LISTEN and NOTIFY.

    Attributes:
        lock: An advisory lock that is held in shared mode while listening, so that writers can skip notifying.
        linger_s: How long to keep listening after the last subscriber has left.
        is_polled: Whether to call subscribers at intervals where LISTEN cannot be used.
    """

    name: str
    lock: int | None = None
    linger_s: float = 0.0
    is_polled: bool = False


class NotificationListener:
    """Calls subscribers from one thread, which runs while there are any. It is thread-safe and fork-safe.

    Notifications are missed during an outage and behind most poolers, so subscribers must also poll.

    Attributes:
        unsubscribed_at: When a subscriber last left, such as a caller that has received its result.
    """

    def __init__(self, url: PostgresUrl) -> None:
        self._url = url
        self._is_deliverable = True
        self._subscribed_at = 0.0
        self.unsubscribed_at = float("-inf")
        self._session: AutocommitConnection | None = None
        self._reset_after_fork()
        reset_after_fork(self, NotificationListener._reset_after_fork)

    def _reset_after_fork(self) -> None:
        if self._session is not None:
            protect_inherited_from_gc(self._session)
        self._lock = threading.RLock()
        self._subscribers: dict[NotificationChannel, list[Subscriber]] = {}
        self._left_at: dict[NotificationChannel, float] = {}
        self._listening: dict[str, NotificationChannel] = {}
        self._thread: threading.Thread | None = None
        #: Interrupts the thread's wait. It exists while the thread runs.
        self._waker: EventLoopWaker | None = None

    def is_listening(self, channel: NotificationChannel) -> bool:
        """Return whether the channel's notifications arrive."""
        return channel.name in self._listening

    def subscribe(self, channel: NotificationChannel, subscriber: Subscriber) -> None:
        """Add a subscriber, unless it is subscribed already."""
        reset_if_forked()
        with self._lock:
            is_new = channel not in self._subscribers
            subscribers = self._subscribers.setdefault(channel, [])
            if subscriber not in subscribers:
                subscribers.append(subscriber)
            is_polling_slowly = (
                channel.is_polled and not self._listening and self._poll_interval_s() > _POLL_S
            )
            self._subscribed_at = time.monotonic()
            if self._waker is not None and (is_new or is_polling_slowly):
                self._waker.wake()
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="celeriac-listener", daemon=True)
                self._thread.start()

    def unsubscribe(self, channel: NotificationChannel, subscriber: Subscriber) -> None:
        """Remove a subscriber. It is not called after this returns."""
        reset_if_forked()
        with self._lock:
            if subscriber in self._subscribers.get(channel, ()):
                self._subscribers[channel].remove(subscriber)
                self._left_at[channel] = self.unsubscribed_at = time.monotonic()

    def dispatch(self, channel: NotificationChannel, payload: str | None) -> None:
        """Call this process's subscribers of a channel."""
        with self._lock:
            for subscriber in tuple(self._subscribers.get(channel, ())):
                subscriber(payload)

    def _wanted_channels(self) -> list[NotificationChannel]:
        with self._lock:
            for channel, subscribers in list(self._subscribers.items()):
                if not subscribers and time.monotonic() - self._left_at[channel] >= channel.linger_s:
                    del self._subscribers[channel], self._left_at[channel]
            return list(self._subscribers)

    def _can_listen(self) -> bool:
        return self._is_deliverable and seconds_since_refusal(self._url) > _YIELD_S

    def _poll_interval_s(self) -> float:
        return idle_poll_interval_s(time.monotonic() - self._subscribed_at, _POLL_S)

    def _run(self) -> None:
        backoff = Backoff(0.25, 2.0)
        waker = self._waker = EventLoopWaker()
        while True:
            with self._lock:
                if not (channels := self._wanted_channels()):
                    self._thread = self._waker = None
                    waker.close()
                    return
            if not self._can_listen():
                polled = [channel for channel in channels if channel.is_polled]
                _wait(waker, self._poll_interval_s() if polled else _CHECK_S)
                for channel in polled:
                    self.dispatch(channel, None)
                continue
            try:
                with closing(
                    AutocommitConnection.open(self._url, _CONNECT_TIMEOUT_S, REPLY_TIMEOUT_S)
                ) as session:
                    self._session = session
                    self._is_deliverable = not session.is_pooled or _passes_notifications(session, self._url)
                    backoff.reset()
                    self._listen(session, waker)
            except psycopg.Error, PlanError, OSError:
                time.sleep(backoff.next_delay_s())

    def _listen(self, session: AutocommitConnection, waker: EventLoopWaker) -> None:
        heard_at = time.monotonic()
        try:
            while self._can_listen() and (channels := self._wanted_channels()):
                self._update_channels(session, channels)
                if time.monotonic() - heard_at >= PING_AFTER_S:
                    # Repeating LISTEN has no effect, except that the server must answer.
                    session.execute(f"LISTEN {channels[0].name}".encode(), prepare=False)
                    heard_at = time.monotonic()
                for notification in session.notifies(timeout=0):
                    heard_at = time.monotonic()
                    if channel := self._listening.get(notification.channel):
                        self.dispatch(channel, session.unescape(notification.payload))
                _wait(waker, _CHECK_S, session)
        finally:
            lost, self._listening = self._listening, {}
            for channel in lost.values():
                self.dispatch(channel, None)

    def _update_channels(self, session: AutocommitConnection, wanted: list[NotificationChannel]) -> None:
        for channel in [channel for channel in self._listening.values() if channel not in wanted]:
            del self._listening[channel.name]
            unlock = "" if channel.lock is None else f"SELECT pg_advisory_unlock_shared({channel.lock})"
            session.execute(f"UNLISTEN {channel.name}; {unlock}".encode(), prepare=False)
        for channel in wanted:
            if channel.name not in self._listening:
                lock = "" if channel.lock is None else f"SELECT pg_advisory_lock_shared({channel.lock})"
                session.execute(f"LISTEN {channel.name}; {lock}".encode(), prepare=False)
                self._listening[channel.name] = channel
                # Whatever was announced before LISTEN took effect has been missed.
                self.dispatch(channel, None)


def _passes_notifications(session: AutocommitConnection, url: PostgresUrl) -> bool:
    """Return whether a pooler delivers notifications to this connection, as PgBouncer does in session mode."""
    with closing(AutocommitConnection.open(url, _CONNECT_TIMEOUT_S, _PROBE_TIMEOUT_S)) as other:
        # In transaction mode, LISTEN would remain in a session that other clients use. Whether the pooler reuses its
        # latest session or takes them in turns, this order shows that a connection does not have one of its own.
        turns = (session, session, other, other, session, other)
        pairs = {(turn is other, turn.fetch_value("SELECT pg_backend_pid()")) for turn in turns}
        if not len(pairs) == len({backend for _, backend in pairs}) == 2:
            return False
        name = f"celeriac_probe_{uuid4().hex}"
        session.execute(f"LISTEN {name}".encode())
        other.execute(f"NOTIFY {name}".encode())
    wait_until_readable([session.fileno()], _PROBE_TIMEOUT_S)
    has_arrived = bool(list(session.notifies(timeout=0)))
    session.execute(f"UNLISTEN {name}".encode())
    return has_arrived


def _wait(waker: EventLoopWaker, timeout_s: float, session: AutocommitConnection | None = None) -> None:
    """Wait for a new channel, or for input from the server. psycopg's own wait would wake ten times a second."""
    if waker.fileno() in wait_until_readable(
        [waker.fileno(), *([session.fileno()] if session else [])], timeout_s
    ):
        waker.clear()
