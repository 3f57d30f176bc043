"""Lets the parent ack or reject a dead slot's message, using a copy of the message and a duplicate of the socket.

Before a slot runs a task, it writes the message to an in-memory file if the message is acknowledged early or came from
RabbitMQ. Celeriac's Redis and SQLite brokers keep unacknowledged messages themselves.

RabbitMQ redelivers unacknowledged messages only when the last descriptor of a connection is closed. The parent
therefore settles the message on its duplicate first. It closes the channel before the socket, because RabbitMQ drops
unread frames when a connection ends. This takes four AMQP 0-9-1 methods, framed as in section 4.2.3 of the
specification: basic.ack, basic.reject, channel.close and channel.close-ok.
"""

from __future__ import annotations

import os
import pickle
import socket
import struct
import sys
import time
from tempfile import TemporaryFile
from typing import Any

from kombu.message import Message

from celeriac.compat.kombu import mark_acked_without_notifying_broker
from celeriac.security import message_before_decryption
from celeriac.transports.driver import channel_extensions_or_default

_FILE_HEADER = struct.Struct("<QQ")
_MESSAGE_FIELDS = (
    "body",
    "delivery_tag",
    "content_type",
    "content_encoding",
    "delivery_info",
    "properties",
    "headers",
)


def open_anonymous_file() -> int:
    """Return the descriptor of an anonymous file, which is in memory if this Python has `memfd_create`."""
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        return os.memfd_create("celeriac-slot", os.MFD_CLOEXEC)
    with TemporaryFile(buffering=0) as file:
        return os.dup(file.fileno())


class RunningMessageCopyFile:
    """A file with a slot's current message. The parent creates it before forking."""

    def __init__(self) -> None:
        self._file = open_anonymous_file()

    def write(self, message: Any) -> None:
        """Store a message, replacing the previous one."""
        # Store the message as it was received, still encrypted, because a dead letter contains the original.
        received = message_before_decryption(message)
        body = received.body
        parts = {name: getattr(received, name, getattr(message, name)) for name in _MESSAGE_FIELDS}
        parts["body"] = bytes(body) if isinstance(body, memoryview) else body
        if "compression" in received.headers:
            # The body is already decompressed, and must not be decompressed again.
            parts["headers"] = {
                name: value for name, value in received.headers.items() if name != "compression"
            }
        channel, tag = message.channel, message.delivery_tag
        # Celeriac's channel renumbers deliveries, so store the broker's original tag.
        broker_tag = channel_extensions_or_default(channel).current_broker_tag(tag)
        packed = pickle.dumps((parts, broker_tag), pickle.HIGHEST_PROTOCOL)
        channel_number = getattr(channel, "channel_id", 0) or 0
        os.pwrite(self._file, _FILE_HEADER.pack(len(packed), channel_number) + packed, 0)

    def read(
        self, tag: str, wire: DuplicatedRabbitMQSocket | None = None, *, is_acked: bool
    ) -> Message | None:
        """Return the stored message if it has this delivery tag, and otherwise None.

        `wire` is the connection on which to settle the message, unless it has already been acknowledged.
        """
        head = os.pread(self._file, _FILE_HEADER.size, 0)
        if len(head) < _FILE_HEADER.size:
            return None
        length, channel_number = _FILE_HEADER.unpack(head)
        # Only this worker's own child can write to the file.
        parts, broker_tag = pickle.loads(os.pread(self._file, length, _FILE_HEADER.size))  # noqa: S301
        if str(parts["delivery_tag"]) != tag:
            return None
        parts["delivery_tag"] = broker_tag
        message = Message(channel=wire.channel(channel_number) if wire is not None else None, **parts)
        if is_acked:
            mark_acked_without_notifying_broker(message)
        return message

    def close(self) -> None:
        os.close(self._file)


#: The frame type, channel and length, followed by the class and method ids.
_START = ">BHLHH"
_ACK_OR_REJECT = struct.Struct(_START + "QBB")
#: The reply code, the length of the reply text, and the ids of the failing method, which are zero.
_CLOSE = struct.Struct(_START + "HBHHB")
_CLOSED = struct.Struct(_START + "B")
_METHOD, _END = 1, 0xCE
_BASIC, _ACK, _REJECT = 60, 80, 90
_CHANNEL, _CHANNEL_CLOSE, _CHANNEL_CLOSED = 20, 40, 41
_NORMAL = 200
_TIMEOUT_S = 5.0


class DuplicatedRabbitMQSocket:
    """A duplicate of a slot's RabbitMQ socket. It takes ownership of `descriptor`."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)

    def channel(self, number: int) -> AckOnlyChannel:
        """Return the channel with this number."""
        return AckOnlyChannel(self, number)

    def send_and_await_reply(self, frames: bytes, expected_reply: bytes) -> None:
        """Send frames and wait for the expected reply, skipping any data that was meant for the dead process.

        Raises:
            OSError: If the connection fails, in which case RabbitMQ may redeliver the message.
        """
        self._socket.settimeout(_TIMEOUT_S)
        self._socket.sendall(frames)
        until, read = time.monotonic() + _TIMEOUT_S, b""
        while expected_reply not in read:
            self._socket.settimeout(max(until - time.monotonic(), 0.001))
            received = self._socket.recv(65_536)
            if not received:
                raise ConnectionResetError("RabbitMQ has closed the connection")
            read = read[-len(expected_reply) :] + received

    def close(self) -> None:
        """Close the socket, so that RabbitMQ redelivers any unacknowledged messages."""
        self._socket.close()


class AckOnlyChannel:
    """The minimal channel interface that a kombu message needs for `ack` and `reject`."""

    def __init__(self, wire: DuplicatedRabbitMQSocket, number: int) -> None:
        self._connection, self._number = wire, number
        self.no_ack_consumers: set[str] = set()

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        """Ack one message."""
        self._ack_or_reject_and_close(_ACK, delivery_tag, int(multiple))

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        """Requeue one message, or drop it."""
        self._ack_or_reject_and_close(_REJECT, delivery_tag, int(requeue))

    def _ack_or_reject_and_close(self, method: int, tag: int, bits: int) -> None:
        """Acknowledge or reject the slot's message, and close the channel."""
        settled = _pack_amqp_method_frame(_ACK_OR_REJECT, self._number, _BASIC, method, tag, bits)
        close = _pack_amqp_method_frame(_CLOSE, self._number, _CHANNEL, _CHANNEL_CLOSE, _NORMAL, 0, 0, 0)
        self._connection.send_and_await_reply(
            settled + close, _pack_amqp_method_frame(_CLOSED, self._number, _CHANNEL, _CHANNEL_CLOSED)
        )


def _pack_amqp_method_frame(layout: struct.Struct, channel: int, *payload: int) -> bytes:
    # Seven octets come before the payload, and one after it.
    return layout.pack(_METHOD, channel, layout.size - 8, *payload, _END)
