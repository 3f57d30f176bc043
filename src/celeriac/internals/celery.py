"""Wrappers for Celery's private API."""

import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache, partial, wraps
from itertools import takewhile
from types import FrameType
from typing import Any

from celery import Celery, _state
from celery import canvas as stock
from celery.app import base
from celery.app.amqp import AMQP
from celery.app.annotations import resolve_all
from celery.app.task import Context, Task
from celery.canvas import Signature, _chain, _chord
from celery.schedules import crontab
from celery.utils.dispatch.signal import Signal
from kombu.utils.objects import cached_property

from celeriac.internals.annotations import make_annotations_readable, parameter_types
from celeriac.internals.validation import find_pydantic_wrapper

#: The classes of chains and chords, for type checks. Calling the public names can return other types.
CHAIN = _chain
CHORD = _chord

#: The request field that takes a message's `EncodedBody` to the task's slot. Celery treats every field as a custom
#: header and sends it with retries, unless `Context` has an attribute of that name. It never reads this one.
BODY_FIELD = "__doc__"
#: The request field with the message's custom headers. `Context` has this attribute too, and it hides the field.
HEADERS_FIELD = "__weakref__"
#: The standard request fields. Any other field is a custom header.
STANDARD_FIELDS = frozenset({*vars(Context), "lang", "task", "argsrepr", "kwargsrepr", "compression"})
#: A body, its content type and its content encoding.
EncodedBody = tuple[Any, str | None, str | None]
#: The built-in tasks that call another task for each item. Their keyword argument `task` is its signature.
MAP_TASKS = ("celery.map", "celery.starmap")


def default_and_current_apps() -> tuple[Celery | None, Celery | None]:
    """Return the default app and this thread's current app. Each is None if it is not set.

    Celery's public `current_app` would create an app instead.
    """
    return _state.default_app, getattr(_state._tls, "current_app", None)


def all_apps() -> list[Celery]:
    """Return every app that exists in this process."""
    return list(_state._get_active_apps())


def has_user_created_app() -> bool:
    """Return whether the program has created a Celery app, other than those of Celery and pytest-celery."""
    for app in default_and_current_apps():
        if app is not None and not is_implicit_app(app):
            return True
    return any(
        app.set_as_current and not is_pytest_celery_app(app) for app in list(_state._get_active_apps())
    )


def has_created_other_app(app: Celery) -> bool:
    """Return whether the program has created an app besides this one that makes itself the current app."""
    return any(other is not app and other.set_as_current for other in list(_state._get_active_apps()))


def is_pytest_celery_app(app: Celery) -> bool:
    """Return whether this is the app that pytest-celery creates, and makes the current one, when pytest loads it."""
    template = sys.modules.get("pytest_celery.vendors.worker.content.app")
    return app is getattr(template, "app", None)


def is_implicit_app(app: Celery) -> bool:
    """Return whether this is Celery's unconfigured fallback or pytest-celery's app, and so not the program's own."""
    if is_pytest_celery_app(app):
        return True
    return (app.main, app.set_as_current) == ("default", False) and not app.conf.broker_url


#: The stack of running tasks for each thread in this process, or True if that is unknown.
TASK_STACKS: Any = getattr(getattr(_state._task_stack, "_local", None), "__storage__", True)


def current_task() -> Any:
    """Return the task that this thread is running, or None. The public `current_task` is a proxy."""
    # Outside a task, Celery's lookup raises and catches two exceptions.
    return _state.get_current_task() if TASK_STACKS else None


def call_as_task(task: Any, request: Any, function: Callable[[], Any]) -> Any:
    """Call a function for a task that runs in another thread, with its `current_task` and `task.request`."""
    _state._task_stack.push(task)
    task.request_stack.push(request)
    try:
        return function()
    finally:
        task.request_stack.pop()
        _state._task_stack.pop()


def unproxy(proxy: Any) -> Any:
    """Return the object behind a Celery proxy."""
    return proxy._get_current_object()


def resolve_app_proxy(app: Any) -> Any:
    """Return the app behind a proxy such as `current_app` or werkzeug's `LocalProxy`, or else the argument."""
    # A proxy passes `isinstance`, but it cannot be weakly referenced, and may lead to another app in another thread.
    while not issubclass(type(app), Celery) and hasattr(type(app), "_get_current_object"):
        app = unproxy(app)
    return app


def set_default_and_current_apps(default: Celery | None, current: Celery | None) -> None:
    """Set the default app and this thread's current app. The public API cannot reset either to None."""
    _state.set_default_app(default)
    _state._set_current_app(current)


def original_crontab_fields(cron: crontab) -> tuple[Any, Any, Any, Any, Any]:
    """Return a crontab's minute, hour, day of month, month and day of week as they were written."""
    untyped: Any = cron
    return (
        untyped._orig_minute,
        untyped._orig_hour,
        untyped._orig_day_of_month,
        untyped._orig_month_of_year,
        untyped._orig_day_of_week,
    )


def set_original_days_of_month(cron: crontab, days: str) -> None:
    """Replace the text of a crontab's day of month. Sentry's monitors read it, and accept "L", unlike Celery."""
    vars(cron)["_orig_day_of_month"] = days


def tasks_bound_so_far(app: Celery) -> list[Any]:
    """Return the tasks that the app has bound so far. The public `app.tasks` would finalize the app."""
    return list(app._tasks.values())


def is_task_bound(app: Celery, name: str) -> bool:
    """Return whether the app has bound a task with this name so far, without finalizing the app."""
    return name in app._tasks


def settings_copied_to_task(task: Any) -> dict[str, str]:
    """Return the attributes that a bound task has from the app's settings, each with the name of its setting.

    Celery does not record which they are. But binding adds `__bound__` to a class before it adds any of them, and a
    class keeps its attributes in order. Those that precede it were declared, as in `@app.task(acks_late=False)`.
    """
    annotated = {name for values in resolve_all(task.app.annotations, type(task)) for name in values}
    return {
        attribute: setting
        for attribute, setting in task.from_config
        if attribute not in annotated and _was_set_after_binding(type(task), attribute)
    }


def _was_set_after_binding(task_class: type, attribute: str) -> bool:
    owner = next((each for each in task_class.__mro__ if attribute in vars(each)), Task)
    names = list(vars(owner))
    return owner is not Task and "__bound__" in names[: names.index(attribute)]


def stop_copying_settings(
    task_class: Any, attributes: Collection[str], *, kept: Collection[str] = ()
) -> None:
    """Reset attributes that binding has copied from the app's settings to a task class, and keep it from doing that.

    Args:
        kept: Those among them that something else has set since.
    """
    remaining = tuple(item for item in task_class.from_config if item[0] not in attributes)
    # A binding that is in progress may have loaded the app's configuration, and then continues with the old list.
    is_binding = task_class.request_stack is None
    if task_class is Task or (remaining == task_class.from_config and not is_binding):
        return
    task_class.from_config = remaining
    for attribute in attributes:
        if attribute not in kept and _was_set_after_binding(task_class, attribute):
            setattr(task_class, attribute, None)


def declared_attributes(holder: object) -> dict[str, object]:
    """Return the own attributes of a task or a class, without those that binding has copied from the app's settings."""
    return dict(takewhile(lambda item: item[0] != "__bound__", vars(holder).items()))


def validates_with_pydantic(task: Any) -> bool:
    """Return whether a task has `pydantic=True`, so that Celery converts its arguments to their annotated types."""
    return task._dump_pydantic_arguments is not None


def task_registry(app: Celery) -> Any:
    """Return the app's task registry. The public `app.tasks` would finalize the app."""
    return app._tasks


def clear_cached_send_options(task: Any) -> None:
    """Drop the options, such as `priority` and `expires`, that Celery caches when a task is first sent."""
    task._exec_options = None


def clear_cached_pool_and_backend(app: Celery) -> None:
    """Make the app create a new connection pool and result backend. Code that holds the old ones can still use them."""
    app._pool = None
    # The rpc backend has one reply queue per thread, and a second consumer would take the results of the first.
    if not str(app.conf.result_backend).startswith("rpc"):
        app._backend_cache = None
        app._local = threading.local()


def has_used_broker(app: Celery) -> bool:
    """Return whether the app has routed a task, or prepared to publish or consume."""
    return app._pool is not None or app.amqp._producer_pool is not None or "queues" in vars(app.amqp)


def copy_amqp_options_and_queues(old: AMQP, new: AMQP) -> None:
    """Copy the options and queues that a program has set on one `app.amqp` to another."""
    for name, value in vars(old).items():
        is_cached = isinstance(getattr(type(old), name, None), cached_property)
        if not (is_cached or name.startswith("_") or name == "task_protocols"):
            setattr(new, name, value)
    if "queues" not in vars(old):
        return
    for name, queue in old.queues.items():
        if name not in new.queues:
            new.queues.add(queue)
    if old.queues._consume_from:
        new.queues.select(list(old.queues._consume_from))


def disconnect_app(app: Celery) -> None:
    """Close the app's connections and drop its backends. Also drop the tracers, which refer to the old backend."""
    for pool in (app.amqp._producer_pool, app._pool):
        if pool is not None:
            # kombu caches pools by URL and will return these again, so they must stay usable.
            pool.force_close_all(close_pool=False)
            pool.setup()
    app._pool = app.amqp._producer_pool = app._backend_cache = None
    # Celery stores backends in a thread-local, and replacing it is the only way to drop those of other threads.
    app._local = threading.local()
    for task in app.tasks.values():
        task.__trace__ = None


def signal_receivers(signal: Signal) -> list[object]:
    """Return the receivers of a Celery signal, for all senders."""
    receivers = (item() if isinstance(item, weakref.ref) else item for _, item in tuple(signal.receivers))
    return [receiver for receiver in receivers if receiver is not None]


def import_path_of(implementation: object) -> str:
    """Return "module:name" for a function, a class or an instance's class. An import path is returned as it is."""
    if isinstance(implementation, str):
        return implementation
    named: Any = implementation if hasattr(implementation, "__qualname__") else type(implementation)
    return f"{named.__module__}:{named.__qualname__}"


#: The Celery function that acquires a producer and sends a group's tasks in sequence.
_GROUP_SENDER_CODE = getattr(getattr(stock.group, "_apply_tasks", None), "__code__", None)
#: How many frames above the pool's `acquire` to search for that function.
_MAX_STACK_DEPTH = 3


def is_called_while_sending_group() -> bool:
    """Return whether the producer pool's `acquire`, which must be the caller, was called to send a group.

    The producer can then publish the group as one batch, which is atomic if the broker supports that. For 500
    tasks, this is 10 times as fast on SQLite and 1.5 times as fast on Redis.

    Celery has no extension point for this, so the function inspects the call stack. If a Celery version sends
    groups from another function, their tasks are sent individually.
    """
    caller: FrameType | None = sys._getframe(2)
    for _ in range(_MAX_STACK_DEPTH):
        if caller is None:
            break
        if caller.f_code is _GROUP_SENDER_CODE:
            return True
        caller = caller.f_back
    return False


def wrap_autoretried_function(task: Any, wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
    """Wrap the function that Celery's wrapper for `autoretry_for` calls, if the task has that wrapper."""
    if hasattr(task, "_orig_run"):
        task._orig_run = wrap(task._orig_run)


def tolerate_unresolved_annotations() -> None:
    """Let Celery create a task although a name in its annotations is undefined, or is a lazy import that fails.

    `pydantic=True` then still validates the task's other arguments.
    """
    module: Any = base
    read_annotations = module._get_annotations
    add_validation = module.pydantic_wrapper
    if read_annotations.__module__ == __name__:
        return

    def read_tolerantly(function: Callable[..., object]) -> Mapping[str, object]:
        make_annotations_readable(function)
        return read_annotations(function)

    @wraps(add_validation)
    def validate_known_types(app: Celery, function: Callable[..., object], *args: Any, **options: Any) -> Any:
        make_annotations_readable(function)

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs)

        types = parameter_types(function)
        call.__annotate__ = lambda _format: types  # type: ignore[attr-defined]
        return add_validation(app, call, *args, **options)

    module._get_annotations = read_tolerantly
    module.pydantic_wrapper = validate_known_types


@lru_cache(maxsize=4096)
def find_pydantic_result_dumper(function: Callable[..., object]) -> Callable[[Any], Any] | None:
    """Return what `pydantic=True` does to the return value of a task's function, or None without that option.

    Celery keeps the option's settings only in the closure of its wrapper.
    """
    wrapper = find_pydantic_wrapper(function)
    if wrapper is None:
        return None
    settings = inspect.getclosurevars(wrapper).nonlocals
    hints = settings.get("type_hints") or {}

    def identity(value):  # type: ignore[no-untyped-def]  # Celery would validate an annotated argument.
        return value

    identity.__annotations__ = {"return": hints.get("return", settings["task_signature"].return_annotation)}
    no_app: Any = None  # Only the validation of arguments uses the app and the task's name.
    dump: Callable[[Any], Any] = base.pydantic_wrapper(
        no_app, identity, "", dump_kwargs=settings["dump_kwargs"]
    )
    return dump


def wrap_errback_calls(app: Any, wrapper: Callable[..., None]) -> None:
    """Replace the method by which each result backend of an app calls errbacks. Celery has no hook for that.

    Args:
        wrapper: Receives the app, the backend's own method and that method's arguments.
    """

    def wrap(backend: Any) -> Any:
        # A strong reference would keep a thread's backend, and its connections, until the next garbage collection.
        stock = partial(type(backend)._call_task_errbacks, weakref.proxy(backend))
        backend._call_task_errbacks = partial(wrapper, app, stock)
        return backend

    create_backend = app._get_backend
    app._get_backend = lambda: wrap(create_backend())
    if app._backend is not None:
        wrap(app._backend)


def own_backend_of(task: Any) -> object | None:
    """Return the result backend that a task has in place of its app's. Unlike `task.backend`, this creates none."""
    declared: object = inspect.getattr_static(task, "backend")
    return task._backend if isinstance(declared, property) else declared


def is_called_as_function(errback: Signature) -> bool:
    """Return whether Celery passes the request, the exception and the traceback to an errback, without a message."""
    header = getattr(errback.type, "__header__", None)
    if header is None or isinstance(header, partial):
        return False
    return bool(errback.type.backend._errback_arity_greater(errback, 1))
