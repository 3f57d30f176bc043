"""Celery's Redis result consumer, changed to subscribe lazily and in batches."""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any

from celery import states
from celery.backends import asynchronous
from celery.backends import redis as stock
from celery.backends.asynchronous import Drainer
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import ResultSet

from celeriac.compat.source_digests import is_fast_path_enabled

COPIED = {
    "celery.backends.redis:ResultConsumer.start": ("e5a3464098ea",),
    "celery.backends.redis:ResultConsumer.consume_from": ("53e28a598988",),
    "celery.backends.redis:ResultConsumer._consume_from": ("c9f51e99c4e5",),
    "celery.backends.redis:ResultConsumer.cancel_for": ("ffdc87090614",),
    "celery.backends.redis:ResultConsumer.on_state_change": ("ac5af68f9ed5",),
    "celery.backends.redis:ResultConsumer._maybe_cancel_ready_task": ("96121e45796e",),
    "celery.backends.asynchronous:BaseResultConsumer.on_state_change": ("384c2d775304",),
    "celery.backends.asynchronous:BaseResultConsumer._wait_for_pending": ("ac6fd3948161",),
    "celery.backends.asynchronous:AsyncBackendMixin._add_pending_result": ("8c6692165501",),
    "celery.backends.asynchronous:AsyncBackendMixin.remove_pending_result": ("4319a6333b93",),
}

#: How often a waiting caller checks its timeout.
_INTERVAL_S = 0.25
#: The maximum number of channels or keys in one command.
_BATCH_SIZE = 1000

logger = logging.getLogger(__name__)


class _OnDemandGreenletDrainer(Drainer):
    """Listens in a greenlet only while results are pending, and then closes the subscription.

    Every greenlet has its own backend. Celery's drainer never ends, so it keeps each of them and its sockets alive.
    """

    def __init__(self, result_consumer: Any, green_drainer: Any) -> None:
        super().__init__(result_consumer)
        self._consumer = result_consumer
        self._spawn = green_drainer.spawn
        # Celery 5.5 has no such factory, and relies on the monkey-patched `threading` module.
        self._new_event = getattr(green_drainer, "_event", threading.Event)
        self.reset()

    def reset(self) -> None:
        self._is_running = False
        self._drained = self._new_event()

    def start(self) -> None:
        if self._consumer.subscribed_to and not self._is_running:
            self._is_running = True
            self._spawn(self._drain_events_while_subscribed)

    def wait_for(self, p: Any, wait: Any, timeout: float | None = None) -> None:
        self.start()
        if not p.ready:
            self._drained.wait(timeout=timeout)

    def _drain_events_while_subscribed(self) -> None:
        consumer = self._consumer
        while consumer.subscribed_to:
            try:
                consumer.drain_events(timeout=_INTERVAL_S)
            except Exception:
                # Waiting callers also read their results, and report the error if it persists.
                logger.debug("Could not receive results.", exc_info=True)
                time.sleep(1.0)
            drained, self._drained = self._drained, self._new_event()
            drained.set()
        pubsub, consumer._pubsub, self._is_running = consumer._pubsub, None, False
        if pubsub is not None:
            pubsub.close()


class LeakFreeResultConsumer(stock.ResultConsumer):
    """Celery's consumer, without its connection leak under gevent and eventlet."""

    _pubsub: Any
    drainer: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.is_green = type(self.drainer) is not Drainer
        if self.is_green:
            self.drainer = _OnDemandGreenletDrainer(self, self.drainer)

    def consume_from(self, task_id: str) -> None:
        super().consume_from(task_id)
        self.drainer.start()

    def detach_subscription(self) -> object:
        """Forget the subscription without closing it, and return it. A forked child must not use its parent's."""
        pubsub, self._pubsub, self.subscribed_to = self._pubsub, None, set()
        if hasattr(self, "_reset_sync"):
            self._reset_sync()
        if self.is_green:
            self.drainer.reset()
        return pubsub

    def is_only_pending(self, result: Any) -> bool:
        """Return whether nothing is subscribed yet, and no other result needs this consumer to receive messages."""
        return False

    def read_and_dispatch_stored_results(self, task_ids: Sequence[str], *, ready_only: bool = False) -> None:
        """Read stored results, and process them as if they had been published."""
        for batch in _split_into_batches(task_ids):
            for payload in self.backend.mget([self._get_key_for_task(task_id) for task_id in batch]):
                meta = self._decode_result(payload) if payload else None
                if meta and (meta["status"] in states.READY_STATES or not ready_only):
                    self.on_state_change(meta, None)


def task_ids_without_result(result: Any) -> list[str]:
    """Return the ids of the tasks in a result or a nested group whose outcome has not been received."""
    if isinstance(result, ResultSet):
        return [task_id for member in result.results or () for task_id in task_ids_without_result(member)]
    return [] if result._cache else [result.id]


class ResultConsumer(LeakFreeResultConsumer):
    """A consumer that subscribes only when a caller waits, and observes short timeouts.

    Celery sends one SUBSCRIBE for each task of a group as it is published, and can exceed a timeout by a second.
    """

    _pubsub: Any
    on_message: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._deferred_ids: dict[str, None] = {}
        self._deferred_lock = threading.Lock()

    def consume_from(self, task_id: str) -> None:
        """Remember to subscribe to a result."""
        # Under gevent and eventlet, `then()` callbacks run without anybody waiting.
        if not self.is_green:
            self._deferred_ids[task_id] = None
        else:
            super().consume_from(task_id)

    def is_only_pending(self, result: Any) -> bool:
        if isinstance(result, ResultSet) or self.subscribed_to:
            return False
        return len(self._deferred_ids) == 1 and result.id in self._deferred_ids

    def cancel_for(self, task_id: str) -> None:
        # This must be atomic, because the garbage collector can call it at any point.
        if self._deferred_ids.pop(task_id, self) is self:
            super().cancel_for(task_id)

    def _wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        on_interval: Callable[[], None] | None = None,
        on_message: Callable[[Any], None] | None = None,
        **kwargs: Any,
    ) -> Iterator[None]:
        new = self._subscribe_to_deferred_results()

        def on_poll() -> None:
            if new:
                # Read again, because a result may have been stored before the server processed the subscription.
                ids, new[:] = list(new), []
                self.read_and_dispatch_stored_results(ids)
            if on_interval is not None:
                on_interval()

        if on_interval is not None and result.on_ready.ready:
            # The loop below will not run. Celery's callback raises a parent's error, which takes precedence over this
            # result.
            on_interval()
        if self.is_green:
            yield from super()._wait_for_pending(
                result, timeout=timeout, on_interval=on_poll, on_message=on_message, **kwargs
            )
            return
        # As in Celery, but without a second read of a result that was just read, and without `sleep(0)`.
        if isinstance(result, ResultSet) or result.id not in new:
            self.on_wait_for_pending(result, timeout=timeout, **kwargs)
        previous, self.on_message = self.on_message, on_message
        try:
            for _ in self.drain_events_until(result.on_ready, timeout=timeout, on_interval=on_poll):
                yield
        except TimeoutError:
            raise ResultTimeoutError("The operation timed out.") from None
        finally:
            self.on_message = previous

    def on_state_change(self, meta: dict[str, Any], message: Any) -> None:
        """Pass a task's new state to its waiters, as Celery does.

        Celery then calls `sleep(0)` to yield to other greenlets. In a thread, that delays the caller by 0.1 ms.
        """
        if self.is_green:
            super().on_state_change(meta, message)
            return
        if self.on_message:
            self.on_message(meta)
        if meta["status"] not in states.READY_STATES:
            return
        task_id = meta["task_id"]
        results = asynchronous._waiting_on(self._pending_results, task_id)
        if not results:
            self._pending_messages.put(task_id, meta)
        for result in results:
            result._maybe_set_cache(meta)
            bucket = self.buckets.pop(result, None)
            if bucket is not None:
                bucket.append(result)
        self.cancel_for(task_id)

    def drain_events_until(self, p: Any, timeout: float | None = None, on_interval: Any = None) -> Any:
        interval = _INTERVAL_S if timeout is None else min(timeout, _INTERVAL_S)
        return self.drainer.drain_events_until(p, timeout=timeout, interval=interval, on_interval=on_interval)

    def _subscribe_to_deferred_results(self) -> list[str]:
        """Subscribe to all remembered results, read those that are already stored, and return their ids."""
        with self._deferred_lock:
            deferred, self._deferred_ids = self._deferred_ids, {}
        ids = list(deferred)
        for batch in _split_into_batches(ids):
            with self._locked():
                first, *rest = batch
                if self._pubsub is None:
                    self.start(first)
                else:
                    self._consume_from(first)
                keys = {self._get_key_for_task(task_id) for task_id in rest} - self.subscribed_to
                self._pending_unsubscribe -= keys
                if keys:
                    self.subscribed_to |= keys
                    with self.reconnect_on_error():
                        self._pubsub.subscribe(*keys)
        self.read_and_dispatch_stored_results(ids)
        return ids


def _split_into_batches(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    for start in range(0, len(ids), _BATCH_SIZE):
        yield ids[start : start + _BATCH_SIZE]


class SingleResultWeakMapping(weakref.ref[Any]):
    """A weak reference with the interface of Celery's mapping from `id(result)` to result, for a single result.

    Celery creates a `WeakValueDictionary` per task, which makes garbage collection slow while a large group is sent.
    """

    __slots__ = ("_is_popped",)

    _is_popped: bool

    def __init__(self, result: Any) -> None:
        self._is_popped = False

    def __bool__(self) -> bool:
        return not self._is_popped and self() is not None

    def values(self) -> list[Any]:
        """Return a list of the result, or an empty list if it was removed or collected."""
        result = None if self._is_popped else self()
        return [] if result is None else [result]

    def get(self, place: int) -> Any:
        """Return the result if its `id()` is `place`."""
        return next((result for result in self.values() if id(result) == place), None)

    def pop(self, place: int, default: Any = None) -> Any:
        """Remove and return the result if its `id()` is `place`."""
        result = self.get(place)
        if result is None:
            return default
        self._is_popped = True
        return result


class LightweightPendingResultsMixin:
    """A backend mixin that tracks pending results with `SingleResultWeakMapping`.

    It must precede `AsyncBackendMixin`.
    """

    _pending_results: Any
    result_consumer: Any

    def _add_pending_result(self, task_id: str, result: Any, weak: bool = False) -> None:
        strong_results, weak_results = self._pending_results
        if weak and task_id not in weak_results and task_id not in strong_results:
            weak_results[task_id] = SingleResultWeakMapping(result)
            self.result_consumer.consume_from(task_id)
            return
        single_ref = weak_results.get(task_id)
        if weak and isinstance(single_ref, SingleResultWeakMapping):
            weak_results[task_id] = weakref.WeakValueDictionary(
                {id(item): item for item in single_ref.values()}
            )
        base: Any = super()
        base._add_pending_result(task_id, result, weak=weak)

    def remove_pending_result(self, result: Any) -> Any:
        """Stop tracking a result. Every result calls this when it is collected, and most were never tracked."""
        strong_results, weak_results = self._pending_results
        if result.id in strong_results or result.id in weak_results:
            base: Any = super()
            base.remove_pending_result(result)
        return result


if not is_fast_path_enabled("redis-results", COPIED):
    ResultConsumer = LeakFreeResultConsumer  # type: ignore[misc,assignment]
    LightweightPendingResultsMixin = type("LightweightPendingResultsMixin", (), {})  # type: ignore[misc,assignment]


class RedisBackend(LightweightPendingResultsMixin, stock.RedisBackend):
    """Celery's Redis backend, with public names for the private methods that Celeriac uses or overrides."""

    ResultConsumer = ResultConsumer

    @property
    def keeps_chord_order(self) -> bool:
        """Whether a chord's body receives the results in header order (`result_chord_ordered`)."""
        return bool(self._chord_zset)

    def connection_parameters_for(self, url: str, defaults: dict[str, Any]) -> dict[str, Any]:
        """Return the connection parameters for a URL, starting from those in Celery's settings."""
        return dict(super()._params_from_url(url, defaults))

    def _params_from_url(self, url: str, defaults: dict[str, Any]) -> dict[str, Any]:
        return self.connection_parameters_for(url, defaults)

    def connect(self, parameters: dict[str, Any]) -> Any:
        """Create the Redis client."""
        return super()._create_client(**parameters)

    def _create_client(self, **params: Any) -> Any:
        return self.connect(params)

    def store_value(self, key: Any, value: Any, expires_s: float | None) -> None:
        """Store and publish the value that was passed to `set`."""
        raise NotImplementedError

    def _set(self, key: Any, value: Any, expires: float | None = None) -> None:
        self.store_value(key, value, self.expires if expires is None else expires)

    def wait_for_results(self, result: Any, **waiting: Any) -> Any:
        """Wait for a result or a group, yielding after each poll."""
        return super()._wait_for_pending(result, **waiting)

    def _wait_for_pending(
        self, result: Any, timeout: Any = None, on_interval: Any = None, on_message: Any = None, **kwargs: Any
    ) -> Any:
        return self.wait_for_results(
            result, timeout=timeout, on_interval=on_interval, on_message=on_message, **kwargs
        )


class SentinelBackend(stock.SentinelBackend):
    """Celery's Sentinel backend, with a hook for its transport options."""

    def connection_options(self, options: dict[str, Any]) -> dict[str, Any]:
        """Return the transport options to use, given `result_backend_transport_options`."""
        return options

    @cached_property
    def _transport_options(self) -> dict[str, Any]:
        return self.connection_options(super()._transport_options)
