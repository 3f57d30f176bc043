"""Conversions of a `TaskMessage`: to and from its stored form, to kombu's, and for publishing it again.

A *record* is a JSON list of messages with their routes. The spool, the outbox and the coordination store hold records.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from typing import Any, Self
from uuid import uuid4

from kombu.compression import compress
from kombu.entity import Exchange, Queue
from kombu.message import Message
from kombu.messaging import Producer
from kombu.utils.json import dumps

from celeriac.fast_paths.json import decode_json
from celeriac.internals.annotations import signature_of
from celeriac.message import wire
from celeriac.message.task import TaskMessage

#: Properties that are not copied when a message is republished. The broker either assigns them, or would drop or
#: reject the message because of them (a past expiration, another user's id), or they applied to one send,
#: or they are parameters of `Producer.publish`.
_DROPPED_PROPERTIES = wire.SINGLE_SEND_PROPERTIES.union(
    {"application_headers", "body_encoding", "delivery_info", "delivery_tag", "user_id"},
    signature_of(Producer.publish).parameters,
)
_PERSISTENT = 2
#: The property that Celeriac's channels set on a message whose confirmation was lost.
ATTEMPT = "celeriac-attempt"
#: Converting a queue takes longer than the rest of a message, and nearly all messages have one of a few queues.
_MAX_CACHED_QUEUES = 256
_encoded_queues: dict[int, tuple[Queue, dict[str, object]]] = {}
_decoded_queues: dict[str, Queue] = {}


class UnreadableRecord(ValueError):
    """A record is damaged."""


class ForwardedBody(tuple[Any, ...]):
    """A received body that is published again without being serialized again.

    Signal receivers see the usual tuple of args, kwargs and canvas.

    Attributes:
        data: The serialized body, decrypted and decompressed.
        compression: The compression with which it arrived.
    """

    data: bytes | str
    content_type: str | None
    content_encoding: str | None
    compression: str | None

    def __new__(
        cls,
        payload: Sequence[object],
        data: bytes | memoryview | str = b"",
        content_type: str | None = None,
        content_encoding: str | None = None,
        compression: str | None = None,
    ) -> Self:
        body = super().__new__(cls, (payload[0], payload[1], payload[2] or {}))
        body.data = data if isinstance(data, str) else bytes(data)
        body.content_type = content_type
        body.content_encoding = content_encoding
        body.compression = compression
        return body


def encode_record(messages: Sequence[TaskMessage]) -> bytes:
    """Serialize messages as a record, giving each an idempotency key."""
    record = uuid4().hex
    text: str = dumps(
        [
            _encode_message(message, f"{wire.SEND_ONCE}{record}:{index}")
            for index, message in enumerate(messages)
        ]
    )
    return text.encode()


def encode_record_ending(message: TaskMessage) -> bytes:
    """Return the rest of a record that has a body in base64, and then every header but the idempotency key."""
    fields = _encode_message(message.copy(body=b""), "")
    del fields["body"], fields["headers"]
    fields["properties"].pop(ATTEMPT, None)
    rest: str = dumps(fields, separators=(",", ":"))
    return f',"{wire.ONCE}":{json.dumps(message.once)}}},{rest[1:]}]'.encode()


def _encode_message(message: TaskMessage, idempotency_key: str) -> dict[str, Any]:
    body = message.body
    return {
        "body": b64encode(body).decode() if isinstance(body, bytes) else body,
        "binary": isinstance(body, bytes),
        "priority": message.priority,
        "content_type": message.content_type,
        "content_encoding": message.content_encoding,
        "headers": {wire.ONCE: idempotency_key, **message.headers},
        "properties": {
            name: value for name, value in message.properties.items() if name not in ("delivery_tag",)
        },
        "exchange": message.exchange,
        "routing_key": message.routing_key,
        "declare": [_encode_queue(entity) for entity in message.declare if isinstance(entity, Queue)],
        "exchanges": [entity.as_dict() for entity in message.declare if isinstance(entity, Exchange)],
        "arguments": {name: value for name, value in message.arguments.items() if value},
    }


def _encode_queue(queue: Queue) -> dict[str, object]:
    # The entry keeps the queue alive, so its id is not reused.
    if (entry := _encoded_queues.get(id(queue))) is None:
        if len(_encoded_queues) >= _MAX_CACHED_QUEUES:
            _encoded_queues.clear()
        entry = _encoded_queues[id(queue)] = queue, queue.as_dict(recurse=True)
    return entry[1]


def decode_record(payload: bytes) -> list[TaskMessage]:
    """Deserialize a record. Raise `UnreadableRecord` for any invalid input."""
    try:
        return [_decode_message(entry) for entry in decode_json(payload)]
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise UnreadableRecord(f"the record cannot be read: {error!r}") from error


def _decode_message(fields: dict[str, Any]) -> TaskMessage:
    properties = dict(fields["properties"])
    if ATTEMPT in properties:
        properties[ATTEMPT] = tuple(properties[ATTEMPT])
    return TaskMessage(
        b64decode(fields["body"]) if fields["binary"] else fields["body"],
        fields["content_type"],
        fields["content_encoding"],
        dict(fields["headers"]),
        properties,
        fields["priority"],
        fields["exchange"],
        fields["routing_key"],
        # Records of earlier versions name no exchanges.
        [
            *map(_decode_queue, fields["declare"]),
            *(Exchange(**exchange) for exchange in fields.get("exchanges", ())),
        ],
        dict(fields["arguments"]),
    )


def _decode_queue(fields: dict[str, Any]) -> Queue:
    if (queue := _decoded_queues.get(key := repr(fields))) is None:
        if len(_decoded_queues) >= _MAX_CACHED_QUEUES:
            _decoded_queues.clear()
        options = {name: value for name, value in fields.items() if name not in ("exchange", "bindings")}
        exchange = Exchange(**fields["exchange"]) if fields["exchange"] else None
        queue = _decoded_queues[key] = Queue(exchange=exchange, **options)
    return queue


def rewrite_envelope(envelope: bytes, new: TaskMessage) -> bytes:
    """Return a JSON envelope with the headers of `new`, and with its content type unless its body is None."""
    payload = json.loads(envelope)
    payload["headers"] = new.headers
    if new.body is not None:
        payload |= {"content-type": new.content_type, "content-encoding": new.content_encoding}
    return json.dumps(payload).encode()


def to_kombu(message: TaskMessage) -> Message:
    """Return a stored message as a worker would receive it, with its body decompressed."""
    return Message(
        message.body,
        content_type=message.content_type,
        content_encoding=message.content_encoding,
        headers=dict(message.headers),
        properties=dict(message.properties),
        delivery_info={"exchange": "", "routing_key": message.queue},
    )


def republishable(
    body: bytes,
    queue: str,
    headers: Mapping[str, object],
    properties: Mapping[str, object],
    content_type: str | None,
    content_encoding: str | None,
    compression: str | None = None,
    exchange: str = "",
) -> TaskMessage:
    """Return a persistent message with a body that was received earlier.

    `compression` is applied again, because kombu has undone it. If `exchange` is set, `queue` is the routing key.
    """
    headers = dict(headers)
    priority = properties.get("priority")
    if compression:
        body, headers["compression"] = compress(body, compression)
    kept = {name: value for name, value in properties.items() if name not in _DROPPED_PROPERTIES}
    return TaskMessage(
        body,
        content_type or "application/octet-stream",
        content_encoding or "binary",
        headers,
        {**kept, "delivery_mode": _PERSISTENT},
        min(max(priority, 0), 255) if isinstance(priority, int) else 0,
        exchange,
        queue,
        arguments={"mandatory": bool(exchange), "immediate": False},
    )


def forwarded_properties(properties: Mapping[str, object]) -> dict[str, object]:
    """Return the properties that a task's next message keeps. RabbitMQ's messages are told apart by `message_id`."""
    return {
        name: value
        for name, value in properties.items()
        if name not in _DROPPED_PROPERTIES and name not in ("message_id", ATTEMPT)
    }


def body_to_bytes(body: Any) -> bytes:
    """Return a message's body as bytes. Text is encoded as UTF-8, even if it contains lone surrogates."""
    return body.encode("utf-8", "surrogatepass") if isinstance(body, str) else bytes(body or b"")
