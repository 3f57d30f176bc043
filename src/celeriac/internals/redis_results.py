"""The private parts of Celery's Redis backend and of its tracking of pending results."""

from collections.abc import Callable, Iterable
from typing import Any, override

from celery.backends import asynchronous
from celery.backends import redis as stock
from celery.result import AsyncResult, ResultSet
from kombu.utils.compat import detect_environment
lazy from redis import Redis

from celeriac.internals.python import cached_property
lazy from celeriac.internals.backends import OnResult, ResultRecord


class ResultConsumer(asynchronous.BaseResultConsumer):
    """Passes the states of tasks to the result objects that are waiting for them."""

    on_message: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.is_green = detect_environment() != "default"
        # Under gevent and eventlet, Celery's drainer never ends, and keeps every greenlet's backend alive.
        self.drainer = asynchronous.Drainer(self)
        self._get_key_for_task = self.backend.get_key_for_task

    def resolve_if_overlooked(self, results: Iterable[AsyncResult], meta: ResultRecord) -> None:
        """Give results their task's outcome. Celery misses one whose id is not text, such as a `UUID`."""
        for result in results:
            if not result._cache:
                result._maybe_set_cache(meta)
                # A group reads its members from this, in the order in which they finish.
                if (bucket := self.buckets.pop(result, None)) is not None:
                    bucket.append(result)


def results_by_task_id(result: AsyncResult | ResultSet | None) -> dict[str, list[AsyncResult]]:
    """Return the result objects in a result or a nested group. There are none in None."""
    found: dict[str, list[AsyncResult]] = {}
    remaining = [result]
    while remaining:
        if isinstance(item := remaining.pop(), ResultSet):
            remaining += item.results or ()
        elif isinstance(item, AsyncResult):
            found.setdefault(str(item.id), []).append(item)
    return found


def task_ids_to_wait_for(result: Any) -> list[str]:
    """Return the ids of the tasks in a result or a nested group whose outcome has not been received."""
    if not isinstance(result, ResultSet):
        return [] if result._cache else [result.id]
    task_ids = [task_id for member in result.results or () for task_id in task_ids_to_wait_for(member)]
    if not task_ids and not result.on_ready.ready:
        # Celery's barrier never fires if the members were resolved while the group was being constructed.
        result.on_ready()
    return task_ids


class RedisBackend(stock.RedisBackend):
    """Celery's Redis backend, with public names for the private methods that Celeriac uses or overrides."""

    result_consumer: Any

    @property
    def keeps_chord_order(self) -> bool:
        """Whether a chord's body receives the results in header order (`result_chord_ordered`)."""
        return bool(self._chord_zset)

    def connection_parameters_for(self, url: str, defaults: dict[str, object]) -> dict[str, object]:
        """Return the connection parameters for a URL, starting from those in Celery's settings."""
        return super()._params_from_url(url, defaults)

    @override
    def _params_from_url(self, url: str, defaults: dict[str, object]) -> dict[str, object]:
        return self.connection_parameters_for(url, defaults)

    def connect(self, parameters: dict[str, object]) -> Redis:
        """Create the Redis client."""
        return super()._create_client(**parameters)

    @override
    def _create_client(self, **params: Any) -> Redis:
        return self.connect(params)

    def store_value(self, key: bytes | str, value: bytes | str, expires_s: float | None) -> None:
        """Store and publish the value that was passed to `set`."""
        raise NotImplementedError

    @override
    def _set(self, key: bytes | str, value: bytes | str, expires: float | None = None) -> None:
        self.store_value(key, value, self.expires if expires is None else expires)

    def wait_for_results(
        self,
        result: AsyncResult | ResultSet,
        timeout: float | None,
        on_interval: Callable[[], object] | None,
        on_message: OnResult | None,
    ) -> Any:
        """Wait for a result or a group, yielding after each poll."""
        raise NotImplementedError

    @override
    def _wait_for_pending(
        self,
        result: AsyncResult | ResultSet,
        timeout: float | None = None,
        on_interval: Callable[[], object] | None = None,
        on_message: OnResult | None = None,
        **kwargs: object,
    ) -> Any:
        return self.wait_for_results(result, timeout, on_interval, on_message)


class SentinelBackend(stock.SentinelBackend):
    """Celery's Sentinel backend, with a hook for its transport options."""

    def connection_options(self, options: dict[str, object]) -> dict[str, object]:
        """Return the transport options to use, given `result_backend_transport_options`."""
        return options

    @cached_property
    @override
    def _transport_options(self) -> dict[str, object]:
        return self.connection_options(super()._transport_options)
