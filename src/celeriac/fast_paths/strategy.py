"""A fast path from message to request, copied from the common case in Celery's default strategy.

It is for pools that run tasks in the consumer's process. Celery passes on the encoded body, so that a child process
can decode it again after reading it from a pipe. A pool without a pipe can reuse the decoded body. Every other step
is Celery's own code or a copy of it, in the same order.
"""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from celery import Celery, signals
from celery.app import trace
from celery.worker import state, strategy
from celery.worker.consumer.consumer import Consumer
from celery.worker.request import Request, create_request_cls
from kombu.message import Message
from kombu.utils.imports import symbol_by_name

from celeriac.fast_paths.source_digests import is_fast_path_enabled
from celeriac.fast_paths.tracer import build_fast_tracer

COPIED = {
    "celery.worker.strategy:default": ("5ead06955c37",),
    "celery.worker.request:create_request_cls": ("ebf35ba6287b",),
    "celery.worker.consumer.consumer:Consumer.create_task_handler": ("7582ae1e7600",),
}

type _Settle = Callable[..., object]
type _Callbacks = Iterable[Callable[[Request], object]] | None


def task_handler_options_for_direct_acks(consumer: Consumer) -> dict[str, object]:
    """Return options for `create_task_handler` that pass a message's ack and reject directly to strategies.

    Celery normally wraps both in promises for every message. They are needed only while it restores a reduced
    prefetch count.
    """
    if not (is_fast_path_enabled("strategy", COPIED) and consumer._maximum_prefetch_restored):
        return {}
    return {"promise": lambda call_soon, settle, on_error: settle[0]}


def build_fast_message_handler(
    task: Any, app: Celery, consumer: Any
) -> Callable[[Message, _Settle, _Settle, _Callbacks], bool] | None:
    """Return a fast message handler, or None if the pool or the Celery version does not support one.

    The pool must accept in-memory bodies. The handler accepts protocol 2 messages that have no ETA, stamps or rate
    limit, and returns whether it handled the message.
    """
    if getattr(consumer.pool, "body_can_be_buffer", False) and is_fast_path_enabled("strategy", COPIED):
        return _MessageHandler(task, app, consumer).handle_message
    return None


class _MessageHandler:
    """Turns the messages of one task into requests. It reads the worker's settings once, as Celery does."""

    def __init__(self, task: Any, app: Celery, consumer: Any) -> None:
        self._task = task
        self._consumer = consumer
        self._eventer = eventer = consumer.event_dispatcher
        self._handle_request = consumer.on_task_request
        self._buckets = None if consumer.disable_rate_limits else consumer.task_buckets
        self._is_logged = strategy.logger.isEnabledFor(logging.INFO)
        tracer = build_fast_tracer(task, app, self._are_events_enabled)
        request_class = create_request_cls(
            symbol_by_name(task.Request),
            task,
            consumer.pool,
            consumer.hostname,
            eventer,
            trace=tracer,
            app=app,
        )
        self._create_request = partial(
            request_class,
            app=app,
            hostname=consumer.hostname,
            eventer=eventer,
            task=task,
            connection_errors=consumer.connection_errors,
            decoded=True,
            utc=app.uses_utc_timezone(),
        )

    def handle_message(self, message: Message, ack: _Settle, reject: _Settle, callbacks: _Callbacks) -> bool:
        headers: Any = message.headers
        payload = message.payload
        if type(payload) is dict or headers.get("eta") is not None or headers.get("stamped_headers"):
            return False
        if self._buckets is not None and self._buckets[self._task.name] is not None:
            return False
        request = self._create_request(message, on_ack=ack, on_reject=reject, body=payload, headers=headers)
        if self._is_logged:
            _log_receipt(request)
        if (request.expires or request.id in state.revoked) and request.revoked():
            return True
        if signals.task_received.receivers:
            signals.task_received.send(sender=self._consumer, request=request)
        if self._are_events_enabled():
            self._send_event(request, headers.get("retries", 0))
        state.task_reserved(request)
        for callback in callbacks or ():
            callback(request)
        self._handle_request(request)
        return True

    def _are_events_enabled(self) -> bool:
        # Check every time, because `celery control enable_events` can enable task events at runtime.
        eventer = self._eventer
        if not (eventer and eventer.enabled):
            return False
        return (not eventer.groups or "task" in eventer.groups) and bool(self._task.send_events)

    def _send_event(self, request: Request, retries: int) -> None:
        self._eventer.send(
            "task-received",
            uuid=request.id,
            name=request.name,
            args=request.argsrepr,
            kwargs=request.kwargsrepr,
            root_id=request.root_id,
            parent_id=request.parent_id,
            retries=retries,
            eta=None,
            expires=request.expires and request.expires.isoformat(),
        )


def _log_receipt(request: Request) -> None:
    fields = {
        "id": request.id,
        "name": request.name,
        "args": request.argsrepr,
        "kwargs": request.kwargsrepr,
        "eta": None,
    }
    strategy.logger.info(trace.LOG_RECEIVED, fields, extra={"data": fields})
