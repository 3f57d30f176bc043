"""The encoding of messages in Redis lists, which is compatible with kombu's."""

import math
from base64 import b64encode
from collections.abc import Mapping
from typing import Any

import msgspec
from kombu.utils.json import dumps

from celeriac.fast_paths.json import encodes_same_in_msgspec_and_kombu
from celeriac.transports.payload import KombuPayload, effective_ttl_s
from celeriac.transports.sending import OutgoingMessage

#: The property that identifies an unconfirmed send.
ATTEMPT = "celeriac-attempt"
#: The key with which ripen.lua marks a message that it has made ready before it was due.
_EARLY = "celeriac-early"
#: The properties that the broker sets itself, or that are not stored.
BROKER_PROPERTIES = frozenset({"delivery_tag", "body_encoding", "delivery_info", ATTEMPT})
#: From this length on, a text body is stored as it is. Validating it is cheaper than base64's extra size.
_LONG_CHARS = 16 * 1024


def encode_kombu_envelope(
    message: KombuPayload, headers: Mapping[str, object], queue: str, tag: str, outgoing: OutgoingMessage
) -> bytes:
    """Encode a message in kombu's format."""
    properties = {key: value for key, value in message["properties"].items() if key not in BROKER_PROPERTIES}
    is_all_plain = encodes_same_in_msgspec_and_kombu(properties) and encodes_same_in_msgspec_and_kombu(
        headers
    )
    properties["delivery_info"] = {
        "exchange": outgoing.exchange,
        "routing_key": outgoing.routing_key or queue,
    }
    properties["delivery_tag"] = tag
    body, properties["body_encoding"] = _encode_body(message)
    envelope: dict[str, object] = {
        # msgspec encodes bytes as base64.
        "body": body,
        "content-encoding": message["content-encoding"],
        "content-type": message["content-type"],
        "headers": headers,
        "properties": properties,
    }
    if is_all_plain:
        try:
            return msgspec.json.encode(envelope)
        except TypeError, ValueError, UnicodeError:
            # Fall back to kombu's encoder, which has its own representation of other types.
            pass
    if isinstance(body, bytes):
        envelope["body"] = b64encode(body).decode()
    return dumps(envelope).encode()


def _encode_body(message: KombuPayload) -> tuple[bytes | str, str]:
    """Return the body and its `body_encoding`: "utf-8" for long text, and otherwise "base64"."""
    body = message["body"]
    if len(body or "") >= _LONG_CHARS and message["content-encoding"] == "utf-8":
        try:
            return (body.decode() if isinstance(body, bytes) else str(body)), "utf-8"
        except UnicodeDecodeError:
            pass
    return (body if isinstance(body, bytes) else str(body or "").encode()), "base64"


def clamped_message_priority(message: Mapping[str, Any]) -> int:
    """Return a message's priority, clamped to the range 0 to 9. An invalid one counts as 0."""
    value = message["properties"].get("priority")
    try:
        return min(max(int(value), 0), 9) if value else 0
    except TypeError, ValueError:
        return 0


def sent_time_from_tag(tag: object) -> float | None:
    """Return the send time in a delivery tag as seconds since the epoch, or None if Celeriac did not create the tag."""
    parts = tag.split(".") if isinstance(tag, str) else ()
    try:
        return int(parts[0], 16) / 1000 if len(parts) == 4 else None
    except ValueError:
        return None


def was_timed_by_server(payload: KombuPayload) -> bool:
    """Return whether a ready message has waited for its ETA in the delayed set, if it had to.

    Stock producers put a message in the ready list at once.
    """
    return _EARLY not in payload and sent_time_from_tag(payload["properties"].get("delivery_tag")) is not None


def delay_ms(delay_s: float) -> int:
    """Convert a delay for the scripts, which add it to the server's time."""
    return math.ceil(delay_s * 1000)


def message_expiry_time(
    headers: Mapping[str, object], properties: Mapping[str, object], message_ttl_s: float | None = None
) -> float | None:
    """Return when a message expires on the server's clock, or None if it has no TTL or its send time is unknown."""
    if "expiration" not in properties and message_ttl_s is None:
        return None
    sent, ttl_s = (
        sent_time_from_tag(properties.get("delivery_tag")),
        effective_ttl_s(headers, properties, message_ttl_s),
    )
    return None if sent is None or ttl_s is None else sent + ttl_s
