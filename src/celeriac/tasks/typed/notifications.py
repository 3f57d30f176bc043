"""One Redis subscription per process and server, which wakes all coroutines that are waiting for results."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

from celeriac.system.forks import ProcessLocal

if TYPE_CHECKING:
    from celeriac.stores.redis_subscriber import Subscriber

#: How long a new subscription can wait for the listening thread. Checking does not involve the server.
_TICK_S = 0.01
#: How long the connection stays open after the last wait.
_LINGER_S = 5.0
_RECONNECT_DELAY_S = 1.0


class RedisResultListener:
    """Listens on the channels to which the result backend publishes. Only its own thread uses the connection."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._lock = threading.Lock()
        self._callbacks: dict[bytes, list[Callable[[], None]]] = {}
        self._has_changed = False
        self._last_used_at = 0.0
        self._is_running = False

    @contextmanager
    def subscribe(self, channel: bytes, callback: Callable[[], None]) -> Iterator[None]:
        """Call `callback` for each message on a channel, and when the subscription takes effect."""
        with self._lock:
            self._callbacks.setdefault(channel, []).append(callback)
            self._has_changed = True
            if not self._is_running:
                threading.Thread(
                    target=self._listen_and_reconnect, name="celeriac-result-listener", daemon=True
                ).start()
                self._is_running = True
        try:
            yield
        finally:
            with self._lock:
                self._callbacks[channel].remove(callback)
                if not self._callbacks[channel]:
                    del self._callbacks[channel]
                self._has_changed, self._last_used_at = True, time.monotonic()

    def _listen_and_reconnect(self) -> None:
        from celeriac.stores.redis_subscriber import Subscriber  # noqa: PLC0415 - imports redis

        while self._should_keep_listening():
            try:
                with closing(Subscriber(self._backend.client.connection_pool)) as subscriber:
                    self._dispatch_pubsub_messages(subscriber)
            except Exception:  # Waiters also read the backend, and report its errors from there.
                time.sleep(_RECONNECT_DELAY_S)

    def _should_keep_listening(self) -> bool:
        with self._lock:
            self._is_running = not self._is_idle()
            return self._is_running

    def _is_idle(self) -> bool:
        return not self._callbacks and time.monotonic() - self._last_used_at > _LINGER_S

    def _dispatch_pubsub_messages(self, subscriber: Subscriber) -> None:
        self._has_changed = True
        while not self._is_idle():
            if self._has_changed:
                with self._lock:
                    wanted, self._has_changed = set(self._callbacks), False
                subscriber.subscribe(wanted)
            if subscriber.fileno() is None:
                time.sleep(_TICK_S)
                continue
            for publication in subscriber.receive(_TICK_S):
                for callback in tuple(self._callbacks.get(publication.channel, ())):
                    callback()


_listeners: ProcessLocal[dict[str, RedisResultListener]] = ProcessLocal(dict)


def redis_listener_for_backend(backend: Any) -> RedisResultListener | None:
    """Return the listener for a Redis result backend, or None for any other backend."""
    # Celery imports redis-py with this module, so a process that does not use it should not import it.
    module = sys.modules.get("celery.backends.redis")
    if module is None or not isinstance(backend, module.RedisBackend):
        return None
    return _listeners.get().setdefault(str(backend.url), RedisResultListener(backend))
