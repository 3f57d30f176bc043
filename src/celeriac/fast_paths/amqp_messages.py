"""Single-pass encoding and decoding of AMQP 0-9-1 messages, equivalent to py-amqp's frame-by-frame code.

py-amqp reads a delivery as three frames and interprets a format string for each of its tables. Unusual messages,
such as those with several body frames or a date in a header, are still left to py-amqp.

Source: AMQP 0-9-1, sections 4.2.3 to 4.2.6, with RabbitMQ's table field types.
"""

from collections.abc import Mapping
from functools import lru_cache
from struct import Struct, error
from typing import Any, NamedTuple

from amqp.basic_message import Message

from celeriac.fast_paths.amqp_tables import (
    UnsupportedTableValue,
    decode_table_with_cached_layout,
    encode_short_string,
    encode_table,
)

#: py-amqp 5.3 and 5.4 differ in field types that this module leaves to py-amqp.
COPIED = {
    "amqp.method_framing:frame_handler": ("ad86c0abc725",),
    "amqp.method_framing:frame_writer": ("df176d933544",),
    "amqp.serialization:_read_item": ("8818d7d5673e",),
    "amqp.serialization:_write_item": ("850753dbaa2e",),
    "amqp.serialization:_write_table": ("a6fd12aad3f6",),
    "amqp.serialization:decode_properties_basic": ("9e80768a695b",),
    "amqp.serialization:GenericContent._serialize_properties": ("2ba3a3b5742c",),
    "amqp.abstract_channel:AbstractChannel.dispatch_method": ("333fd3818564",),
    "amqp.channel:Channel._basic_publish": ("eb8bb1cda28f",),
}

#: Frame type, channel, frame size, class and method.
_METHOD = Struct(">BHIHH")
#: Frame type, channel, frame size, class, weight and body size. `_HEADER` also has the property flags.
_HEADER, _CONTENT = Struct(">BHIHHQH"), Struct(">BHIHHQ")
_BODY = Struct(">BHI")
_DELIVERY = Struct(">QB")
#: A whole method frame: its header, the delivery tag, the "multiple" flag and the end marker.
_ACK_FRAME = Struct(">BHIHHQBB")
_IS_METHOD, _IS_HEADER, _IS_BODY, _END = 1, 2, 3, 0xCE
_BASIC, _DELIVER, _PUBLISH, _ACK = 60, 60, 40, 80
#: The overhead of a frame in bytes: its header and its end marker.
_FRAME_OVERHEAD = 8
_TYPE, _ENCODING, _HEADERS, _MODE, _PRIORITY = 0x8000, 0x4000, 0x2000, 0x1000, 0x0800
#: The short-string properties that follow the priority, in wire order.
_TEXTS = (("correlation_id", 0x0400), ("reply_to", 0x0200), ("expiration", 0x0100), ("message_id", 0x0080))
_SUPPORTED_FLAGS = 0xFF80
#: Content encodings whose bodies kombu's decoders accept as bytes. py-amqp decodes the others to text.
_UNDECODED_ENCODINGS = frozenset({"utf-8", "binary"})


class DecodedDelivery(NamedTuple):
    """A decoded delivery. `channel` is the channel number, and `end` is the offset of the next frame."""

    channel: int
    consumer_tag: str
    delivery_tag: int
    is_redelivered: bool
    exchange: str
    routing_key: str
    message: Message
    end: int


def decode_delivery(data: bytes, at: int) -> DecodedDelivery | None:
    """Decode the delivery at offset `at`. Return None if it is incomplete, unusual or another kind of frame."""
    try:
        kind, number, size, class_id, method = _METHOD.unpack_from(data, at)
        if kind != _IS_METHOD or class_id != _BASIC or method != _DELIVER:
            return None
        header = at + size + _FRAME_OVERHEAD
        kind, header_channel, size, _, _, length, flags = _HEADER.unpack_from(data, header)
        body = header + size + _FRAME_OVERHEAD
        end = body + length + _FRAME_OVERHEAD if length else body
        if end > len(data) or kind != _IS_HEADER or header_channel != number or flags & ~_SUPPORTED_FLAGS:
            return None
        if length and _BODY.unpack_from(data, body) != (_IS_BODY, number, length):
            return None
        if not data[header - 1] == data[body - 1] == data[end - 1] == _END:
            return None
        tag, offset = _read_short_string(data, at + _METHOD.size)
        delivery_tag, bits = _DELIVERY.unpack_from(data, offset)
        exchange, routing_key = _read_exchange_and_routing_key(data[offset + _DELIVERY.size : header - 1])
        message = Message(
            data[body + _FRAME_OVERHEAD - 1 : end - 1] if length else "",
            frame_method=(_BASIC, _DELIVER),
            frame_args=data[at + _FRAME_OVERHEAD - 1 : header - 1],
        )
        message.properties = _read_properties(data, header + _HEADER.size, flags)
    except ValueError, IndexError, error:
        return None
    return DecodedDelivery(number, tag, delivery_tag, bool(bits & 1), exchange, routing_key, message, end)


def _read_short_string(data: bytes, at: int) -> tuple[str, int]:
    end = at + 1 + data[at]
    return data[at + 1 : end].decode(), end


@lru_cache(maxsize=1000)
def _read_exchange_and_routing_key(data: bytes) -> tuple[str, str]:
    exchange, at = _read_short_string(data, 0)
    return exchange, _read_short_string(data, at)[0]


def _read_properties(data: bytes, at: int, flags: int) -> dict[str, object]:
    properties: dict[str, object] = {}
    if flags & _TYPE:
        properties["content_type"], at = _read_short_string(data, at)
    if flags & _ENCODING:
        properties["content_encoding"], at = _read_short_string(data, at)
        if properties["content_encoding"] not in _UNDECODED_ENCODINGS:
            raise UnsupportedTableValue
    if flags & _HEADERS:
        end = at + 4 + int.from_bytes(data[at : at + 4])
        properties["application_headers"] = decode_table_with_cached_layout(data, at + 4, end)
        at = end
    if flags & _MODE:
        properties["delivery_mode"] = data[at]
        at += 1
    if flags & _PRIORITY:
        properties["priority"] = data[at]
        at += 1
    for name, flag in _TEXTS:
        if flags & flag:
            properties[name], at = _read_short_string(data, at)
    return properties


# Writing.


def encode_ack_frame(channel: int, delivery_tag: int) -> bytes:
    """Return the frame that acknowledges one delivery."""
    return _ACK_FRAME.pack(
        _IS_METHOD, channel, _ACK_FRAME.size - _FRAME_OVERHEAD, _BASIC, _ACK, delivery_tag, 0, _END
    )


def encode_publish_frames(
    number: int, message: Message, exchange: str, routing_key: str, bits: int, most_bytes: int
) -> bytes | None:
    """Return the frames that publish a message, or None if py-amqp must encode it.

    `number` is the channel number, and `most_bytes` is the maximum frame size. `bits` has 1 set for a mandatory
    message and 2 for an immediate one.
    """
    body, properties = message.body, message.properties
    try:
        if type(body) is str:  # type: ignore[comparison-overlap]  # py-amqp documents only bytes.
            body = body.encode(properties.setdefault("content_encoding", "utf-8"))
        header = _encode_properties(properties)
    except ValueError, LookupError, OverflowError, TypeError, AttributeError:
        return None
    length = len(body)
    if length + _FRAME_OVERHEAD > most_bytes:
        return None
    frames = (
        _encode_publish_method_frame(number, exchange, routing_key, bits),
        _CONTENT.pack(_IS_HEADER, number, 12 + len(header), _BASIC, 0, length),
        header,
        b"\xce",
    )
    if not length:
        return b"".join(frames)
    return b"".join((*frames, _BODY.pack(_IS_BODY, number, length), body, b"\xce"))


@lru_cache(maxsize=1000)
def _encode_publish_method_frame(number: int, exchange: str, routing_key: str, bits: int) -> bytes:
    arguments = b"\0\0" + encode_short_string(exchange) + encode_short_string(routing_key) + bytes([bits])
    return _METHOD.pack(_IS_METHOD, number, len(arguments) + 4, _BASIC, _PUBLISH) + arguments + b"\xce"


def _encode_properties(properties: Mapping[str, Any]) -> bytes:
    flags, parts = 0, [b""]
    if not _UNSUPPORTED_PROPERTIES.isdisjoint(properties):
        raise UnsupportedTableValue
    for name, flag in _FLAGS.items():
        value = properties.get(name)
        if value is None:
            continue
        flags |= flag
        if flag == _HEADERS:
            table = encode_table(value)
            parts += len(table).to_bytes(4), table
        elif flag in (_MODE, _PRIORITY):
            parts.append(value.to_bytes(1))
        else:
            parts.append(encode_short_string(value))
    parts[0] = flags.to_bytes(2)
    return b"".join(parts)


_FLAGS = {
    "content_type": _TYPE,
    "content_encoding": _ENCODING,
    "application_headers": _HEADERS,
    "delivery_mode": _MODE,
    "priority": _PRIORITY,
    **dict(_TEXTS),
}
#: Properties that Celery does not send.
_UNSUPPORTED_PROPERTIES = frozenset({"timestamp", "type", "user_id", "app_id", "cluster_id"})
