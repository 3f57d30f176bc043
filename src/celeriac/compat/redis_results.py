"""The private parts of Celery's Redis backend and of its tracking of pending results."""

from __future__ import annotations

import weakref
from functools import cached_property
from typing import Any

from celery import states
from celery.backends import asynchronous
from celery.backends import redis as stock
from celery.result import AsyncResult, ResultSet
from kombu.utils.compat import detect_environment

from celeriac.compat.source_digests import is_fast_path_enabled

COPIED = {
    "celery.backends.asynchronous:BaseResultConsumer.on_state_change": ("384c2d775304",),
    "celery.backends.asynchronous:AsyncBackendMixin._add_pending_result": ("8c6692165501",),
    "celery.backends.asynchronous:AsyncBackendMixin.remove_pending_result": ("4319a6333b93",),
}

_IS_FAST = is_fast_path_enabled("redis-results", COPIED)


class ResultConsumer(asynchronous.BaseResultConsumer):
    """Passes the states of tasks to the result objects that are waiting for them."""

    on_message: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.is_green = detect_environment() != "default"
        # Under gevent and eventlet, Celery's drainer never ends, and keeps every greenlet's backend alive.
        self.drainer = asynchronous.Drainer(self)
        self._get_key_for_task = self.backend.get_key_for_task

    def on_state_change(self, meta: dict[str, Any], message: Any) -> None:
        """Pass a task's new state to its waiters, as Celery does.

        Celery then calls `sleep(0)` to yield to other greenlets. In a thread, that delays the caller by 0.1 ms.
        """
        if self.is_green or not _IS_FAST:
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


def resolve_if_overlooked(result: Any, meta: dict[str, Any]) -> None:
    """Give a result its task's outcome. Before 5.7, Celery tracks only one result object for each task id."""
    if isinstance(result, AsyncResult) and not result._cache and str(result.id) == meta["task_id"]:
        result._maybe_set_cache(meta)


def task_ids_to_wait_for(result: Any) -> list[str]:
    """Return the ids of the tasks in a result or a nested group whose outcome has not been received."""
    if not isinstance(result, ResultSet):
        return [] if result._cache else [result.id]
    task_ids = [task_id for member in result.results or () for task_id in task_ids_to_wait_for(member)]
    if not task_ids and not result.on_ready.ready:
        # Celery's barrier never fires if the members were resolved while the group was being constructed.
        result.on_ready()
    return task_ids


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


if not _IS_FAST:
    LightweightPendingResultsMixin = type("LightweightPendingResultsMixin", (), {})  # type: ignore[misc,assignment]


class RedisBackend(LightweightPendingResultsMixin, stock.RedisBackend):
    """Celery's Redis backend, with public names for the private methods that Celeriac uses or overrides."""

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

    def wait_for_results(self, result: Any, timeout: float | None, on_interval: Any, on_message: Any) -> Any:
        """Wait for a result or a group, yielding after each poll."""
        raise NotImplementedError

    def _wait_for_pending(
        self, result: Any, timeout: Any = None, on_interval: Any = None, on_message: Any = None, **kwargs: Any
    ) -> Any:
        return self.wait_for_results(result, timeout, on_interval, on_message)


class SentinelBackend(stock.SentinelBackend):
    """Celery's Sentinel backend, with a hook for its transport options."""

    def connection_options(self, options: dict[str, Any]) -> dict[str, Any]:
        """Return the transport options to use, given `result_backend_transport_options`."""
        return options

    @cached_property
    def _transport_options(self) -> dict[str, Any]:
        return self.connection_options(super()._transport_options)
