"""The connection on which a process receives results or stream entries from one Redis server.

One of the waiting threads, the leader, reads for all of them. A caller that waits alone needs no other thread.
"""

import logging
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from redis import exceptions
from redis.connection import ConnectionPool

from celeriac.connections.redis_subscriber import Subscriber
from celeriac.system.polling import wait_until_readable
from celeriac.system.waker import EventLoopWaker

#: Receives a result's key and its payload, or None if the result must be read. It must not block the leader.
type Callback = Callable[[bytes, bytes | None], None]
#: The shortest time between two attempts to connect.
_RECONNECT_S = 1.0

logger = logging.getLogger(__name__)


def repeat_in_thread(step: Callable[[], None], work: Collection[object], running: threading.Lock) -> None:
    """Repeat `step` until `work` is empty, unless a thread that holds `running` is doing so already."""

    def run() -> None:
        time.sleep(
            0
        )  # Under gevent and eventlet, this lets a caller that is about to wait become the leader.
        while work and running.acquire(blocking=False):
            try:
                step()
            finally:
                running.release()

    if not running.locked():
        threading.Thread(target=run, name="celeriac-results", daemon=True).start()


class ResultListener:
    """Passes published results to callbacks, while any thread is in `wait`."""

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool  # A Sentinel connection refers to its pool only weakly.
        self._changes: deque[tuple[Collection[bytes], Callback, bool]] = deque()
        self._followers: set[threading.Event] = set()
        self._unattended: set[Callback] = set()
        self._background = threading.Lock()
        #: Makes the leader look for queued changes, and at its own event.
        self.waker = EventLoopWaker()
        weakref.finalize(self, self.waker.close).atexit = False
        #: Held by the leader. It guards the attributes below.
        self._lead = threading.Lock()
        self._subscriber = Subscriber(pool)
        self._callbacks: dict[bytes, set[Callback]] = {}
        self._unconfirmed: Counter[bytes] = Counter()
        self._connects_at = 0.0

    def change(self, keys: Collection[bytes], callback: Callback, *, is_wanted: bool) -> None:
        """Start or stop reporting results. This never blocks, so finalizers and event loops can call it."""
        self._changes.append((keys, callback, is_wanted))

    @contextmanager
    def notifying(self, key: bytes, callback: Callback) -> Iterator[None]:
        """Report a result from another thread, for a caller that cannot call `wait`."""
        self.change([key], callback, is_wanted=True)
        self._unattended.add(callback)
        try:
            repeat_in_thread(self._wait_in_background, self._unattended, self._background)
            self.waker.wake()
            yield
        finally:
            self.change([key], callback, is_wanted=False)
            self._unattended.discard(callback)

    def wait(self, woken: threading.Event, timeout_s: float) -> None:
        """Block until `woken` is set or the timeout passes. This can return early. Call `flush` after the last wait."""
        ends_at = time.monotonic() + timeout_s
        self._followers.add(woken)
        if self._lead.acquire(blocking=False):
            with self._leading():
                self._followers.discard(woken)
                while not woken.is_set() and (left_s := ends_at - time.monotonic()) > 0:
                    self._send_changes(may_connect=time.monotonic() >= self._connects_at)
                    self._receive(0 if woken.is_set() else left_s)
            return
        try:
            if self._changes:
                self.waker.wake()
            woken.wait(timeout_s)
        finally:
            self._followers.discard(woken)

    def flush(self) -> None:
        """Send the queued changes and pass on the lead, unless another thread is leading."""
        if self._lead.acquire(blocking=False):
            with self._leading():
                self._send_changes(may_connect=False)

    def _wait_in_background(self) -> None:
        self.wait(threading.Event(), 1.0)
        self.flush()

    @contextmanager
    def _leading(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            # A signal may have interrupted a change. The next leader subscribes to everything again.
            self._subscriber.close()
            self._unconfirmed.clear()
            if not isinstance(error, exceptions.RedisError | OSError):
                raise
            logger.debug("The subscription to results has failed.", exc_info=True)
            if time.monotonic() < self._connects_at:
                # The callers read their results instead, and report the error if that fails too.
                for key in self._callbacks:
                    self._report(key, None)
        finally:
            self._lead.release()
            for follower in list(self._followers)[:1]:
                follower.set()

    def _send_changes(self, *, may_connect: bool) -> None:
        added, removed = set[bytes](), set[bytes]()
        while self._changes:
            keys, callback, is_wanted = self._changes.popleft()
            for key in keys:
                callbacks = self._callbacks.setdefault(key, set())
                if is_wanted and not callbacks:
                    added.add(key)
                elif is_wanted and key not in self._unconfirmed:
                    callback(key, None)
                (callbacks.add if is_wanted else callbacks.discard)(callback)
                if not callbacks:
                    del self._callbacks[key]
                    added.discard(key)
                    removed.add(key)
        if self._subscriber.fileno() is None:
            if not (may_connect and self._callbacks):
                for key in added:
                    self._report(key, None)
                return
            self._connects_at, added, removed = time.monotonic() + _RECONNECT_S, set(self._callbacks), set()
        if added or removed:
            self._unconfirmed.update(added)
            self._subscriber.request(added, removed, reads_key=len(added) == len(self._callbacks) == 1)

    def _receive(self, timeout_s: float) -> None:
        waker, socket = self.waker.fileno(), self._subscriber.fileno()
        descriptors = [waker] if socket is None else [waker, socket]
        if waker in wait_until_readable(descriptors, 0 if self._subscriber.has_backlog else timeout_s):
            self.waker.clear()
        if socket is None:
            return
        for key, data, stored in self._subscriber.receive(limit=1000):
            # Whatever precedes a key's last confirmation belongs to an earlier subscription, and may be outdated.
            if data is None:
                self._unconfirmed[key] -= 1
            if self._unconfirmed[key] <= 0:
                del self._unconfirmed[key]
                if stored != b"":
                    self._report(key, data or stored)

    def _report(self, key: bytes, payload: bytes | None) -> None:
        for callback in self._callbacks.get(key, ()):
            callback(key, payload)
