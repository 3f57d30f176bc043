"""Wrappers for Celery's private publishing API."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

from celery.app import amqp as stock_amqp
from celery.app import routes as stock
from celery.app.defaults import DEFAULTS
from kombu.entity import Queue

from celeriac.compat.reprs import DEFAULT_LEVELS, wrap_message_factory_with_fast_reprs

#: True while Celery is publishing a finished task's callbacks, which it retries itself. Celery 5.6 does not have
#: this retry.
_IS_PUBLISHING_CALLBACKS: ContextVar[bool] = getattr(
    stock_amqp, "_callback_publish_retry", ContextVar("celeriac-follows", default=False)
)
#: Returns the current value of `_IS_PUBLISHING_CALLBACKS`.
follows_from_a_task: Callable[[], bool] = _IS_PUBLISHING_CALLBACKS.get


class AMQP(stock_amqp.AMQP):
    """Celery's `AMQP` class, with public access to its private members."""

    @property
    def existing_producer_pool(self) -> Any:
        """The producer pool, or None if it has not been created. Celery clears it when the app is closed."""
        return self._producer_pool

    @existing_producer_pool.setter
    def existing_producer_pool(self, pool: Any) -> None:
        self._producer_pool = pool

    def stock_task_sender(self) -> Callable[..., Any]:
        """Return Celery's function for passing a task message to a producer."""
        return self._create_task_sender()

    @property
    def event_dispatcher(self) -> Any:
        """The dispatcher for `task-sent` events."""
        return self._event_dispatcher

    def fast_message_factory(self, create: Callable[..., Any]) -> Callable[..., Any]:
        """Return a faster equivalent of `create` if it is Celery's own `as_task_v2`, and otherwise `create`."""
        if create != self.as_task_v2:
            return create
        if "task_repr_maxlevels" not in DEFAULTS:  # added in Celery 5.7
            return wrap_message_factory_with_fast_reprs(create, lambda: DEFAULT_LEVELS)
        return wrap_message_factory_with_fast_reprs(
            create, FastSettingReader(self.app, "task_repr_maxlevels")
        )


class FastSettingReader:
    """A fast reader for the current value of one Celery setting.

    Celery's own lookup takes several microseconds, because it tries each alias in each mapping and raises an
    exception for every miss. That makes sending a group take 10% longer.
    """

    def __init__(self, app: Any, name: str) -> None:
        self._app = app
        self._name = name
        self._conf: Any = None
        self._key = name
        self._other_keys: list[str] = []

    def __call__(self) -> Any:
        conf = self._app.conf
        if conf is not self._conf:
            getattr(conf, self._name)  # Celery loads the configuration on first access
            self._key, *self._other_keys = conf._to_keys(self._name)
            self._conf = conf
        key, other_keys = self._key, self._other_keys
        for mapping in conf.maps:
            if key in mapping:
                return mapping[key]
            if other_keys:  # Only an app with a namespace has any.
                for other in other_keys:
                    if other in mapping:
                        return mapping[other]
        return getattr(conf, self._name)


def describe_argument_mismatch(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
    """Return the reason why the arguments do not match the task's signature, or None if they match."""
    check = getattr(task, "__header__", None) if task.typing else None
    try:
        if check is not None:
            check(*(args or ()), **(kwargs or {}))
    except TypeError as error:
        return str(error)
    return None


class Router(stock.Router):
    """Celery's router, which caches the routes of calls that do not specify a queue.

    That requires a single router with a `route_from_policy` method, whose result depends only on those
    arguments.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._default_queue = FastSettingReader(self.app, "task_default_queue")
        self._route_from_policy: Callable[[str, Any], dict[str, Any] | None] | None = (
            getattr(self.routes[0], "route_from_policy", None) if len(self.routes) == 1 else None
        )
        self._cached_routes: dict[str, tuple[Any, dict[str, Any]]] = {}

    def route(
        self, options: dict[str, Any], name: str, args: Any = (), kwargs: Any = None, task_type: Any = None
    ) -> dict[str, Any]:
        """Return the publishing options for a call, including its queue."""
        route_from_policy = self._route_from_policy
        if route_from_policy is None or len(self.routes) != 1 or options.get("queue") is not None:
            routed: dict[str, Any] = super().route(options, name, args, kwargs, task_type)
            return routed
        policy = getattr(task_type, "policy", None)
        cached = self._cached_routes.get(name)
        if cached is None or cached[0] is not policy:
            cached = self._cached_routes[name] = policy, route_from_policy(name, task_type) or {}
        route = dict(cached[1])
        # As in Celery, a non-empty route without a queue leaves the choice of queue to the sender.
        queue = route.get("queue") if route else self._default_queue()
        if queue:
            route["queue"] = self._find_queue(queue)
        for option, value in options.items():
            if value is not None:
                route[option] = value
        return route

    def _find_queue(self, queue: str | Queue) -> Any:
        queues: Any = self.queues
        # Celery's lookup raises and catches an exception for every name that is not an alias.
        if type(queue) is str and queue in queues and not queues.aliases:
            return queues.get(queue)
        return queue if isinstance(queue, Queue) else self.expand_destination(queue)["queue"]
