"""Messages of AMQP are read and written as py-amqp does it, or left to py-amqp."""

from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest
from amqp.basic_message import Message
from amqp.method_framing import frame_handler, frame_writer
from amqp.serialization import dumps, loads

from celeriac.fast_paths.amqp_messages import decode_delivery, encode_publish_frames

HEADERS = {
    "lang": "py",
    "task": "shop.add",
    "id": "2f3c3a52-93c5-4f3f-9d5c-0c5b5dd0a3f1",
    "eta": None,
    "retries": 0,
    "timelimit": [None, 2.5],
    "argsrepr": "('żółw', 3)",
    "ignore_result": False,
    "stamped_headers": None,
    "stamps": {"a": {"b": [1, -7, 2**40]}},
    "empty": "",
}
PROPERTIES = {
    "content_type": "application/json",
    "content_encoding": "utf-8",
    "application_headers": HEADERS,
    "delivery_mode": 2,
    "priority": 0,
    "correlation_id": "2f3c3a52",
    "reply_to": "a-queue",
    "expiration": "1500",
    "message_id": "m-1",
}
#: what py-amqp is left to read and write
RARE: dict[str, dict[str, Any]] = {
    "a date": {"application_headers": {"when": datetime(2026, 1, 1, tzinfo=UTC)}},
    "a decimal": {"application_headers": {"price": Decimal("1.5")}},
    "a user": {"user_id": "guest"},
    "a key of bytes": {"application_headers": {b"\xff": 1}},
}


class Line:
    """What py-amqp's writer writes to."""

    frame_max = 1000

    def __init__(self) -> None:
        self.written, self.bytes_sent = b"", 0

    def write(self, frames: Any) -> None:
        self.written += bytes(frames)


def by_amqp(message: Message, method: tuple[int, int], arguments: bytes) -> bytes:
    line = Line()
    frame_writer(line, line)(1, 7, method, arguments, message)
    return line.written


def delivered(message: Message, tag: str = "None4") -> bytes:
    return by_amqp(message, (60, 60), dumps("sLbss", (tag, 12, True, "shop", "default")))


def read_by_amqp(frames: bytes) -> tuple[list[Any], Message]:
    """Return the arguments and the message that py-amqp reads."""
    found: list[Any] = []
    connection = SimpleNamespace(bytes_recv=0)
    take = frame_handler(connection, lambda *told: found.append(told))
    while frames:
        size = int.from_bytes(frames[3:7])
        take((frames[0], int.from_bytes(frames[1:3]), frames[7 : 7 + size]))
        frames = frames[8 + size :]
    [(_, _, payload, message)] = found
    return loads("sLbss", payload, 4)[0], message


@pytest.mark.parametrize("body", [b"", b"[[1], {}, null]", b"x" * 300])
def test_delivery_is_decoded_like_py_amqp(body: bytes) -> None:
    frames = delivered(Message(body, **PROPERTIES))
    found = decode_delivery(b"before" + frames + b"after", 6)
    assert found is not None
    arguments, message = read_by_amqp(frames)
    assert list(found[1:6]) == arguments
    assert (found.channel, found.end) == (7, 6 + len(frames))
    assert (found.message.properties, found.message.body) == (message.properties, message.body)
    assert list(found.message.properties["application_headers"]) == list(HEADERS)


@pytest.mark.parametrize("given", RARE)
def test_unusual_properties_fall_back_to_amqp(given: str) -> None:
    message = Message(b"{}", **RARE[given])
    assert encode_publish_frames(7, message, "", "default", 0, 1000) is None
    assert decode_delivery(delivered(message), 0) is None


def test_a_body_in_another_encoding_is_left_to_amqp() -> None:
    assert decode_delivery(delivered(Message(b"{}", content_encoding="latin-1")), 0) is None


def test_incomplete_message_is_not_decoded() -> None:
    frames = delivered(Message(b"[[1], {}, null]", **PROPERTIES))
    assert [end for end in range(len(frames)) if decode_delivery(frames[:end], 0)] == []


def test_another_frame_is_left_to_amqp() -> None:
    ack = by_amqp(None, (60, 80), dumps("Lb", (1, False)))
    assert decode_delivery(ack + delivered(Message(b"{}")), 0) is None


@pytest.mark.parametrize("body", [b"", "[['żółw'], {}, null]", b"x" * 300])
def test_message_is_encoded_like_py_amqp(body: Any) -> None:
    arguments = dumps("Bssbb", (0, "shop", "default", True, False))
    ours = encode_publish_frames(7, Message(body, **PROPERTIES), "shop", "default", 1, 1000)
    assert ours == by_amqp(Message(body, **PROPERTIES), (60, 40), arguments)


def test_a_message_of_many_frames_is_left_to_amqp() -> None:
    assert encode_publish_frames(7, Message(b"x" * 1000), "", "default", 0, 1000) is None
