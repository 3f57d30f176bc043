"""A fast path from message to request, copied from the common case in Celery's default strategy.

It is for pools that run tasks in the consumer's process. Celery passes on the encoded body, so that a child process
can decode it again after reading it from a pipe. A pool without a pipe can reuse the decoded body. Every other step
is Celery's own code or a copy of it, in the same order.
"""

import logging
from collections.abc import Callable
from typing import Any

from celery import signals
from celery.app import trace
from celery.worker import state, strategy
from celery.worker.request import create_request_cls
from kombu.utils.imports import symbol_by_name

from celeriac.fast_paths.source_digests import is_fast_path_enabled
from celeriac.fast_paths.tracer import build_fast_tracer

COPIED = {
    "celery.worker.strategy:default": ("5ead06955c37",),
    "celery.worker.request:create_request_cls": ("ebf35ba6287b",),
    "celery.worker.consumer.consumer:Consumer.create_task_handler": ("7582ae1e7600",),
}


def task_handler_options_for_direct_acks(consumer: Any) -> dict[str, Any]:
    """Return options for `create_task_handler` that pass a message's ack and reject directly to strategies.

    Celery normally wraps both in promises for every message. They are needed only while it restores a reduced
    prefetch count.
    """
    if not (is_fast_path_enabled("strategy", COPIED) and consumer._maximum_prefetch_restored):
        return {}
    return {"promise": lambda call_soon, settle, on_error: settle[0]}


def build_fast_message_handler(
    task: Any, app: Any, consumer: Any
) -> Callable[[Any, Any, Any, Any], bool] | None:
    """Return a fast message handler, or None if the pool or the Celery version does not support one.

    The pool must accept in-memory bodies. The handler accepts protocol 2 messages that have no ETA, stamps or rate
    limit, and returns whether it handled the message.
    """
    if not getattr(consumer.pool, "body_can_be_buffer", False) or not is_fast_path_enabled(
        "strategy", COPIED
    ):
        return None
    eventer, hostname = consumer.event_dispatcher, consumer.hostname
    connection_errors = consumer.connection_errors
    handle, buckets = consumer.on_task_request, consumer.task_buckets
    is_limited = not consumer.disable_rate_limits
    is_utc = app.uses_utc_timezone()
    is_logged = strategy.logger.isEnabledFor(logging.INFO)

    def are_task_events_enabled() -> bool:
        # Check every time, because `celery control enable_events` can enable task events at runtime.
        return bool(
            eventer
            and eventer.enabled
            and (not eventer.groups or "task" in eventer.groups)
            and task.send_events
        )

    tracer = build_fast_tracer(task, app, are_task_events_enabled)
    request_class = create_request_cls(
        symbol_by_name(task.Request),
        task,
        consumer.pool,
        hostname,
        eventer,
        trace=tracer,
        app=app,
    )

    def handle_message(message: Any, ack: Any, reject: Any, callbacks: Any) -> bool:
        headers, payload = message.headers, message.payload
        get = headers.get
        if type(payload) is dict or get("eta") is not None or get("stamped_headers"):
            return False
        if is_limited and buckets[task.name] is not None:
            return False
        request = request_class(
            message,
            on_ack=ack,
            on_reject=reject,
            app=app,
            hostname=hostname,
            eventer=eventer,
            task=task,
            connection_errors=connection_errors,
            body=payload,
            headers=headers,
            decoded=True,
            utc=is_utc,
        )
        if is_logged:
            log_fields = {
                "id": request.id,
                "name": request.name,
                "args": request.argsrepr,
                "kwargs": request.kwargsrepr,
                "eta": None,
            }
            strategy.logger.info(trace.LOG_RECEIVED, log_fields, extra={"data": log_fields})
        if (request.expires or request.id in state.revoked) and request.revoked():
            return True
        if signals.task_received.receivers:
            signals.task_received.send(sender=consumer, request=request)
        if are_task_events_enabled():
            eventer.send(
                "task-received",
                uuid=request.id,
                name=request.name,
                args=request.argsrepr,
                kwargs=request.kwargsrepr,
                root_id=request.root_id,
                parent_id=request.parent_id,
                retries=get("retries", 0),
                eta=None,
                expires=request.expires and request.expires.isoformat(),
            )
        state.task_reserved(request)
        for callback in callbacks or ():
            callback(request)
        handle(request)
        return True

    return handle_message
