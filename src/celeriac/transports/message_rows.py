"""Conversion between kombu payloads and rows. The envelope is the payload without its body."""

import msgspec
from kombu.utils.json import dumps

from celeriac.message import TaskMessage, wire
from celeriac.message.attempt import name_first_message
from celeriac.transports.payload import (
    Body,
    KombuPayload,
    MalformedEnvelope,
    decode_envelope,
    effective_ttl_s,
    eta_if_in_future,
)
from celeriac.transports.payload import to_dead_letter as payload_to_letter


class NewMessageRow(msgspec.Struct, frozen=True):
    """A message to be inserted. Times are seconds since the epoch."""

    queue: str
    priority: int
    due: float | None
    expires: float | None
    sent: float
    task_id: str | None
    task: str | None
    envelope: bytes
    body: Body
    once: str | None = None


class StoredMessageRow(msgspec.Struct, frozen=True):
    """A stored message. `deliveries` counts the earlier deliveries that were lost while they may have run."""

    id: int
    queue: str
    priority: int
    deliveries: int
    redelivered: bool
    sent: float
    task_id: str | None
    task: str | None
    envelope: bytes
    body: Body


def to_payload(message: TaskMessage) -> KombuPayload:
    """Return the kombu payload of an encoded message, for a caller that has no channel."""
    return {
        "body": message.body,
        "content-type": message.content_type,
        "content-encoding": message.content_encoding,
        "headers": message.headers,
        "properties": {**message.properties, "priority": message.priority or 0},
    }


def payload_to_message_row(
    message: KombuPayload, queue: str, now: float, message_ttl_s: float | None = None
) -> NewMessageRow:
    """Convert a kombu payload into a row, moving its idempotency key to `once`."""
    headers = dict(message["headers"] or {})
    properties = dict(message["properties"])
    for name in _BROKER_PROPERTIES:
        properties.pop(name, None)
    once = wire.pop_idempotency_key(headers)
    task_id, task = headers.get("id"), headers.get("task")
    ttl_s = effective_ttl_s(headers, properties, message_ttl_s)
    envelope = {
        "content-type": message["content-type"],
        "content-encoding": message["content-encoding"],
        "headers": headers,
        "properties": properties,
    }
    return NewMessageRow(
        queue=queue,
        priority=_clamp_priority(properties.get("priority")),
        due=eta_if_in_future(headers, now) if headers.get("eta") else None,
        expires=None if ttl_s is None else now + ttl_s,
        sent=now,
        task_id=task_id if isinstance(task_id, str) else None,
        task=task if isinstance(task, str) else None,
        envelope=dumps(envelope).encode(),
        body=message["body"],
        once=None if once is None else str(once),
    )


#: The properties that the broker sets on delivery.
_BROKER_PROPERTIES = frozenset({"delivery_info", "delivery_tag", "body_encoding"})


def _clamp_priority(value: object) -> int:
    return min(max(value, 0), 9) if isinstance(value, int) else 0


def _decode_row(stored: StoredMessageRow) -> KombuPayload:
    payload = decode_envelope(stored.envelope)
    # SQLite reuses the id of a deleted row.
    name_first_message(payload["headers"], f"{stored.id}.{stored.sent}")
    return payload


def row_to_kombu_payload(stored: StoredMessageRow, tag: str) -> KombuPayload:
    """Convert a row into a kombu payload.

    Raises:
        MalformedEnvelope: If its envelope is invalid.
    """
    payload = _decode_row(stored)
    properties = payload["properties"]
    properties["delivery_tag"] = tag
    properties["delivery_info"] = {
        "exchange": "",
        "routing_key": stored.queue,
        "queue": stored.queue,
        "priority": stored.priority,
        "redelivered": bool(stored.redelivered),
        "deliveries": stored.deliveries,
    }
    payload["body"] = stored.body
    return payload


def to_dead_letter(
    stored: StoredMessageRow, broker: str, reason: str, why: str, now: float
) -> tuple[bytes, Body, str]:
    """Convert a row into a dead letter, and return its envelope, body and id.

    `broker` is the file's id, from which the id of a letter without a task id is derived. If the envelope is invalid,
    the letter's body is the raw envelope, a zero byte and the original body.
    """
    try:
        payload: KombuPayload | None = _decode_row(stored)
        body = stored.body
    except MalformedEnvelope:
        payload = None
        octets = [
            part if isinstance(part, bytes) else str(part or "").encode()
            for part in (stored.envelope, stored.body)
        ]
        body = b"\0".join(octets)
    letter, body, letter_id = payload_to_letter(
        payload,
        body,
        named_after=f"{broker}:{stored.id}:{stored.sent}:{stored.envelope!r:.512}",
        reason=reason,
        why=why,
        queue=stored.queue,
        deliveries=stored.deliveries,
        now=now,
    )
    return dumps(letter).encode(), body, letter_id
