"""Reading the flow-control headers of a message, and storing messages in the coordination store."""

from __future__ import annotations

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from celery.utils.time import maybe_iso8601

from celeriac import wire
from celeriac.coordination.permits import task_id_of_ticket
from celeriac.flow.key_names import digest_if_too_long
from celeriac.publish.batching import EncodedMessage
from celeriac.publish.spool import decode_messages_from_record, encode_messages_as_record

Headers = Mapping[str, Any]

#: These describe one call. Its retries keep them, and no other task may inherit them.
CALL_HEADERS = frozenset(
    {
        *(wire.KEY, wire.EQUAL, wire.CLAIM, wire.MERGE, wire.EDITION, wire.TICKET, wire.PLACE, wire.RESERVED),
        *(wire.HELD, wire.BLOCKED, wire.DEATHS, wire.CALLS, wire.ALONE, wire.UNMET),
    }
)


def permit_ticket_of_task_id(task_id: str) -> str:
    """Return the default ticket for a task id. A ticket identifies a task in the permit queues."""
    return digest_if_too_long(task_id, 180)


def permit_ticket_from_headers(headers: Headers) -> str:
    """Return the ticket that identifies a message in the permit queues."""
    default_ticket, ticket = permit_ticket_of_task_id(headers["id"]), headers.get(wire.TICKET)
    return (
        ticket if isinstance(ticket, str) and task_id_of_ticket(ticket) == default_ticket else default_ticket
    )


def has_flow_headers_of_another_task(headers: Headers) -> bool:
    """Return whether the flow-control headers of a message were copied from another task."""
    ticket = headers.get(wire.TICKET)
    if ticket is None or ticket == permit_ticket_from_headers(headers):
        return False
    # Release e689fc88 copies the headers of the first call to its batch.
    return not (
        ticket in (headers.get(wire.CALLS) or ()) and (headers.get("retries") or wire.BLOCKED in headers)
    )


def first_sent_at_us(headers: Headers) -> int:
    """Return when a task was first sent, in epoch microseconds, or the current time if the header is missing."""
    position = headers.get(wire.PLACE)
    return position if isinstance(position, int) and 0 <= position < 2**53 else time.time_ns() // 1000


def limits_reserved_by_message(headers: Headers) -> list[str]:
    """Return the limits in which a task may have a reservation."""
    reserved = headers.get(wire.RESERVED)
    return [name for name in reserved if isinstance(name, str)] if isinstance(reserved, list | tuple) else []


def time_header_to_epoch_seconds(value: object) -> float:
    """Convert an `eta` or `expires` header to epoch seconds. Return 0 if it is missing or invalid."""
    if not isinstance(value, str | datetime):
        return 0.0
    try:
        parsed = maybe_iso8601(value)
        return parsed.replace(tzinfo=parsed.tzinfo or UTC).timestamp() if parsed is not None else 0.0
    except (ValueError, OverflowError):
        return 0.0


def has_future_eta(headers: Headers) -> bool:
    """Return whether a task is due later. It waits at the broker, and its limits apply when it is due."""
    return time_header_to_epoch_seconds(headers.get("eta")) > time.time()


def has_expired(headers: Headers) -> bool:
    """Return whether a task's `expires` has passed."""
    return 0 < time_header_to_epoch_seconds(headers.get("expires")) < time.time()


def with_deduplication_key(message: EncodedMessage) -> EncodedMessage:
    """Return a message with a key by which the broker recognizes a repeated hand-off.

    The key also marks the message as accepted work, which a full queue or a full Redis does not refuse.
    """
    key = str(message.headers.get(wire.ONCE) or wire.HELD_ONCE + uuid4().hex)
    if key.startswith(wire.SEND_ONCE):
        key = wire.HELD_ONCE + key
    return message._replace(headers={**message.headers, wire.ONCE: key})


def encode_stored_message(message: EncodedMessage) -> bytes:
    """Serialize a message for the coordination store."""
    return encode_messages_as_record([with_deduplication_key(message)])


def decode_stored_message(payload: bytes) -> EncodedMessage:
    """Deserialize a stored message.

    Raises:
        ValueError: If the payload is not a message.
    """
    (message,) = decode_messages_from_record(payload)
    return message
