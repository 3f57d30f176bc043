"""Lets the parent requeue the messages that RabbitMQ has pushed to a slot whose task is slow or has killed it.

The parent cancels the slot's consumers on its duplicate of the socket, reads up to the replies, and requeues each
delivery with basic.nack, which RabbitMQ does not count as a failure. The slot later reads the same bytes from a file.
"""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress

from celeriac.system.polling import wait_until_readable
from celeriac.transports.pushing import PushedMessages, ReturnedMessages

#: A frame's type, channel and length, followed by the class and method ids if it is a method frame.
_FRAME, _METHOD_ID = struct.Struct(">BHL"), struct.Struct(">HH")
_TAG_AND_BITS = struct.Struct(">QB")
_METHOD, _END = 1, b"\xce"
_CANCEL, _CANCELLED, _DELIVER, _NACK = (60, 30), (60, 31), (60, 60), (60, 120)
_REQUEUE = 2
#: After this time without a reply, the slot requeues any further deliveries itself when its task has ended.
_TIMEOUT_S = 2.0


def requeue_pushed_messages(connection: socket.socket, pushed: PushedMessages) -> ReturnedMessages | None:
    """Cancel a slot's consumers and requeue their messages. Return None if this is not the slot's current socket."""
    if connection.fileno() < 0 or os.fstat(connection.fileno()).st_ino != pushed.socket_id:
        return None
    consumers = [bytes([len(tag)]) + tag for tag in map(str.encode, pushed.consumer_tags)]
    reader = _DeliveryReader(pushed.channel_id, consumers)
    # RabbitMQ requeues everything if the connection has failed, and the slot then finds that it has.
    with suppress(OSError):
        connection.sendall(b"".join(_frame(pushed.channel_id, _CANCEL, tag + b"\0") for tag in consumers))
        reader.read_until_cancelled(connection)
    tags = [*pushed.delivery_tags, *reader.delivery_tags]
    with suppress(OSError):
        connection.sendall(
            b"".join(_frame(pushed.channel_id, _NACK, _TAG_AND_BITS.pack(tag, _REQUEUE)) for tag in tags)
        )
    return ReturnedMessages(tags, bytes(reader.received))


class _DeliveryReader:
    """Collects the delivery tags of some consumers, whose tags are given as AMQP short strings."""

    def __init__(self, channel_id: int, consumers: list[bytes]) -> None:
        self.received = bytearray()
        self.delivery_tags: list[int] = []
        self._channel_id, self._active = channel_id, set(consumers)
        self._offset = 0

    def read_until_cancelled(self, connection: socket.socket) -> None:
        descriptor = connection.fileno()
        while self._active and descriptor >= 0:
            if not wait_until_readable([descriptor], _TIMEOUT_S):
                return
            if not (data := connection.recv(1 << 20, socket.MSG_DONTWAIT)):
                return
            self.received += data
            self._parse_complete_frames()

    def _parse_complete_frames(self) -> None:
        data = self.received
        while (start := self._offset + _FRAME.size) <= len(data):
            kind, channel_id, length = _FRAME.unpack_from(data, self._offset)
            if start + length >= len(data):
                return
            self._offset = start + length + len(_END)
            method = _METHOD_ID.unpack_from(data, start) if kind == _METHOD else None
            if channel_id != self._channel_id or method not in (_DELIVER, _CANCELLED):
                continue
            start += _METHOD_ID.size
            consumer = bytes(data[start : start + 1 + data[start]])
            if method == _CANCELLED:
                self._active.discard(consumer)
            elif consumer in self._active:
                self.delivery_tags.append(_TAG_AND_BITS.unpack_from(data, start + len(consumer))[0])


def _frame(channel_id: int, method: tuple[int, int], arguments: bytes) -> bytes:
    payload = _METHOD_ID.pack(*method) + arguments
    return _FRAME.pack(_METHOD, channel_id, len(payload)) + payload + _END
