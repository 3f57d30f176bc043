"""A fast path for simple task calls.

It is a copy of `Task.apply_async` and `Celery.send_task` that supports only common options. It performs the same steps
in the same order, sends the same signals and produces the same message. A plain call reuses the message
that `publish.prepared` keeps for its task.
"""

import os
from typing import Any

import celery
from celery.utils.functional import maybe_list
from kombu.exceptions import LimitExceeded

from celeriac.fast_paths.source_digests import is_fast_path_enabled
from celeriac.internals.celery import TASK_STACKS
from celeriac.internals.configuration import FastSettingReader
from celeriac.internals.python import cached_property
from celeriac.internals.sending import PreparedSendTask, check_arguments

COPIED = {
    "celery.app.task:Task.apply_async": ("03a573f641d6",),
    "celery.app.base:Celery.send_task": ("c7078d30eb6d",),
    "celery.app.amqp:AMQP.as_task_v2": ("fbc107f87c62",),
}

#: The options that the fast path supports.
_OPTIONS = frozenset(
    {
        "add_to_parent", "chain", "chord", "compression", "delivery_mode", "exchange", "exchange_type", "group_id",
        "group_index", "headers", "ignore_result", "parent_id", "priority", "queue", "reply_to", "retries", "retry",
        "retry_policy", "root_id", "routing_key", "serializer", "soft_time_limit", "time_limit",
    }
)  # fmt: skip
#: The options of a call that can use a prepared message.
_PREPARED_OPTIONS = frozenset({"queue", "priority"})
#: Monitoring agents such as Sentry and New Relic patch these methods, before or after this module is imported.
_STOCK_APPLY_ASYNC, _STOCK_SEND_TASK = celery.Task.apply_async, celery.Celery.send_task
_BYPASSED_APP_MEMBERS = (
    "producer_or_acquire",
    "_acquire_producer",
    "current_worker_task",
    "thread_oid",
    "backend",
)


def _fast_uuid4() -> str:
    """Return a random version 4 UUID as a string, five times as fast as the `uuid` module."""
    digits = os.urandom(16).hex()
    variant = "89ab"[int(digits[16], 16) & 3]
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:]}"


class FastTaskSender:
    """The fast path for sending an app's tasks."""

    def __init__(self, app: Any, prepared: Any) -> None:
        self._app = app
        self._prepared = prepared
        self._amqp = app.amqp
        self._is_eager = FastSettingReader(app, "task_always_eager")
        self._sends_events = FastSettingReader(app, "task_send_sent_event")

    @cached_property
    def _is_celery_send_code_unpatched(self) -> bool:
        kind: Any = type(self._app)
        return is_fast_path_enabled("send", COPIED) and all(
            getattr(kind, name, None) is getattr(celery.Celery, name, None) for name in _BYPASSED_APP_MEMBERS
        )

    def supports_call(self, task: Any, options: dict[str, Any]) -> bool:
        """Return whether the fast path supports this call and Celery's send methods are unpatched."""
        members = vars(self._app)
        return (
            options.keys() <= _OPTIONS
            and celery.Task.apply_async is _STOCK_APPLY_ASYNC
            and type(self._app).send_task is _STOCK_SEND_TASK
            and ("send_task" not in members or type(members["send_task"]) is PreparedSendTask)
            and self._is_celery_send_code_unpatched
            and task.expires is None
            and not task.__v2_compat__
            and not (task.soft_time_limit and task.time_limit)
            and not self._is_eager()
        )

    def send(  # noqa: PLR0915 - it follows Celery's steps
        self,
        task: Any,
        args: Any,
        kwargs: Any,
        task_id: str | None,
        producer: Any,
        links: tuple[Any, Any],
        shadow: str | None,
        options: dict[str, Any],
    ) -> Any:
        """Send a task and return its `AsyncResult`. `links` contains the callbacks and the errbacks."""
        app, amqp, name = self._app, self._amqp, task.name
        callbacks, errbacks = links
        has_options = task_id or callbacks or errbacks or not options.keys() <= _PREPARED_OPTIONS
        args, kwargs, shadow, options = _check_and_prepare_call(task, args, kwargs, shadow, options)
        pop_option = options.pop
        ignore_result = pop_option("ignore_result", task.ignore_result)
        add_to_parent, chord, chain = (
            pop_option("add_to_parent", True),
            pop_option("chord", None),
            pop_option("chain", None),
        )
        group_id, group_index = pop_option("group_id", None), pop_option("group_index", None)
        reply_to, retries = pop_option("reply_to", None), pop_option("retries", 0)
        root_id, parent_id = pop_option("root_id", None), pop_option("parent_id", None)
        time_limit, soft_time_limit = pop_option("time_limit", None), pop_option("soft_time_limit", None)
        pop_option("expires", None)
        task_id = task_id or _fast_uuid4()
        options = amqp.router.route(options, name, args, kwargs, task)
        parent = app.current_worker_task if TASK_STACKS else None
        if parent and not (root_id and parent_id):
            root_id = root_id or parent.request.root_id or parent.request.id
            parent_id = parent_id or parent.request.id
            if app.conf.task_inherit_parent_priority:
                options.setdefault("priority", parent.request.delivery_info.get("priority"))
        reply_to = reply_to or app.thread_oid
        sends_event = self._sends_events()
        prepared = self._prepared
        args = args or ()
        kwargs = kwargs or {}
        is_plain = not (has_options or shadow or sends_event) and prepared.can_take(producer, args, kwargs)
        settings = (ignore_result, time_limit, soft_time_limit)
        draft = None
        if is_plain:
            ids = {"id": task_id, "root_id": root_id or task_id, "parent_id": parent_id}
            draft = prepared.fill(name, ids, reply_to, args, kwargs, options, settings)
        if draft is None:
            message = amqp.create_task_message(
                task_id, name, args, kwargs, None, None, group_id, group_index, None, retries, chord,
                callbacks and maybe_list(callbacks), errbacks and maybe_list(errbacks),
                reply_to, time_limit, soft_time_limit, sends_event, root_id, parent_id, shadow, chain,
                ignore_result=ignore_result, replaced_task_nesting=0, **options,
            )  # fmt: skip
        publisher = self._acquire_producer() if producer is None else producer
        try:
            if not ignore_result:
                app.backend.on_task_call(publisher, task_id)
            if draft is not None:
                publisher.publish_draft(draft)
            else:
                if is_plain:
                    prepared.remember(publisher, name, message, options, settings)
                amqp.send_task_message(publisher, name, message, **options)
        except Exception:
            with publisher.connection._reraise_as_library_errors():
                raise
        finally:
            if producer is None:
                publisher.__exit__(None, None, None)
        result = task.AsyncResult(task_id)
        result.ignored = ignore_result
        if add_to_parent and parent:
            parent.add_trail(result)
        return result

    def _acquire_producer(self) -> Any:
        try:
            return self._amqp.producer_pool.acquire_batch_or_direct_producer()
        except LimitExceeded:
            return self._app.producer_or_acquire().__enter__()


def _check_and_prepare_call(
    task: Any, args: Any, kwargs: Any, shadow: str | None, options: dict[str, Any]
) -> tuple[Any, Any, str | None, dict[str, Any]]:
    """Check the arguments, and apply the task's shadow name and options, as `Task.apply_async` does."""
    check_arguments(task, args, kwargs)
    shadow = shadow or task.shadow_name(args, kwargs, options)
    options = {**task._get_exec_options(), **options}
    if task._dump_pydantic_arguments is not None and options.get("serializer") != "pickle":
        args, kwargs = task._dump_pydantic_arguments(args, kwargs)
    return args, kwargs, shadow, options
