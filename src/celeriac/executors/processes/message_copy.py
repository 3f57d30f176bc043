"""Copies of a slot's messages, from which the parent builds the `Request` objects that it would have with prefork.

A slot copies each message to shared memory before it runs the task. The parent can therefore report, revoke and recover
a running task whatever the task is doing.
"""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING, Any

from celery.worker.strategy import hybrid_to_proto2, proto1_to_proto2
from kombu.message import Message
from kombu.serialization import prepare_accept_content
from kombu.utils.imports import symbol_by_name

from celeriac.compat.kombu import mark_acked_without_notifying_broker
from celeriac.security import message_before_decryption, message_guard_of
from celeriac.transports.driver import channel_extensions_or_default

if TYPE_CHECKING:
    from celery import Celery

    from celeriac.executors.processes.dead_slot_messages import DuplicatedRabbitMQSocket

_SCALARS = (str, int, float, bool, type(None))


def copy_message(message: Any) -> bytes:
    """Serialize a message as it was received, still encrypted, because a dead letter contains the original."""
    received, channel = message_before_decryption(message), message.channel
    body, headers = received.body, received.headers
    if "compression" in headers:
        # The body is already decompressed, and must not be decompressed again.
        headers = {name: value for name, value in headers.items() if name != "compression"}
    fields = (
        bytes(body) if type(body) is memoryview else body,
        # Celeriac's RabbitMQ channel renumbers deliveries, so store the broker's original tag.
        channel_extensions_or_default(channel).current_broker_tag(message.delivery_tag),
        channel.channel_id,
        received.content_type,
        received.content_encoding,
        message.delivery_info,
        received.properties,
    )
    try:
        return pickle.dumps((fields, headers), pickle.HIGHEST_PROTOCOL)
    except Exception:  # An application's JSON decoder can put any object into a header.
        scalars = {name: value for name, value in headers.items() if type(value) in _SCALARS}
        return pickle.dumps((fields, scalars), pickle.HIGHEST_PROTOCOL)


def restore_message(
    copy: bytes, wire: DuplicatedRabbitMQSocket | None = None, channel: Any = None
) -> Message:
    """Return a copied message. It is settled on `wire` or `channel`, and otherwise counts as acknowledged."""
    fields, headers = pickle.loads(copy)  # noqa: S301 - written by this worker's own child
    body, tag, channel_number, content_type, content_encoding, delivery_info, properties = fields
    message = Message(
        body,
        delivery_tag=tag,
        content_type=content_type,
        content_encoding=content_encoding,
        delivery_info=delivery_info,
        properties=properties,
        headers=headers,
        channel=wire.channel(channel_number) if wire is not None else channel,
    )
    if wire is None and channel is None:
        mark_acked_without_notifying_broker(message)
    return message


def build_request(app: Celery, consumer: Any, message: Any, errors: tuple[Any, ...] = ()) -> Any:
    """Return the task's `Request` for a message, as Celery's strategy builds it.

    Args:
        app: The Celery app.
        consumer: The parent's consumer.
        message: The message, which is decrypted in place.
        errors: The exceptions of the message's connection.
    """
    message.accept = prepare_accept_content(app.conf.accept_content)
    guard = message_guard_of(app)
    if guard is not None:
        guard.unprotect_in_place(message)
    if "task" not in message.headers:
        parts = proto1_to_proto2(message, message.payload)
    elif isinstance(message.payload, dict):
        parts = hybrid_to_proto2(message, message.payload)
    else:
        parts = (message.body, message.headers, False, app.uses_utc_timezone())
    body, headers, decoded, utc = parts
    task = app.tasks[headers["task"]]
    is_settled = message.acknowledged
    return symbol_by_name(task.Request)(
        message,
        on_ack=_do_nothing if is_settled else message.ack_log_error,
        on_reject=_do_nothing if is_settled else message.reject_log_error,
        app=app,
        hostname=consumer.hostname,
        eventer=consumer.event_dispatcher,
        task=task,
        connection_errors=errors,
        body=body,
        headers=headers,
        decoded=decoded,
        utc=utc,
    )


def _do_nothing(*_: object) -> None: ...
