"""Lets the parent ack or reject a dead slot's message on RabbitMQ, using a duplicate of the slot's socket.

RabbitMQ redelivers unacknowledged messages only when the last descriptor of a connection is closed. The parent
therefore settles the message on its duplicate first. It closes the channel before the socket, because RabbitMQ drops
unread frames when a connection ends. This takes four AMQP 0-9-1 methods, framed as in section 4.2.3 of the
specification: basic.ack, basic.reject, channel.close and channel.close-ok.

While the slot is alive and busy, the parent uses the same duplicate to send heartbeat frames.
"""

from __future__ import annotations

import select
import socket
import struct
import time
from contextlib import suppress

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
#: A frame of type 8 on channel 0, without a payload.
_HEARTBEAT = struct.pack(">BHLB", 8, 0, 0, _END)
#: Half of the shortest heartbeat timeout that AMQP can negotiate.
_HEARTBEAT_INTERVAL_S = 0.5


class DuplicatedRabbitMQSocket:
    """A duplicate of a slot's RabbitMQ socket. It takes ownership of `descriptor`."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._next_heartbeat_at = 0.0

    @property
    def is_closed_by_broker(self) -> bool:
        """Whether the connection has ended. This reads none of the slot's data."""
        poller = select.poll()
        try:
            # Only Linux reports that the other side has closed its half.
            poller.register(self._socket, getattr(select, "POLLRDHUP", select.POLLHUP))
        except ValueError:  # The slot has exited.
            return False
        return bool(poller.poll(0))

    def channel(self, number: int) -> AckOnlyChannel:
        """Return the channel with this number."""
        return AckOnlyChannel(self, number)

    def send_heartbeat_if_due(self, now: float) -> None:
        """Send a heartbeat without blocking. The slot notices a failed connection itself."""
        if now >= self._next_heartbeat_at:
            self._next_heartbeat_at = now + _HEARTBEAT_INTERVAL_S
            with suppress(OSError):
                self._socket.send(_HEARTBEAT, socket.MSG_DONTWAIT)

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
