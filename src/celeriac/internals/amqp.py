"""Wrappers for the private APIs of py-amqp and kombu's AMQP transport, which let a channel outlive its connection."""

import _socket
import math
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Protocol, override

from amqp import spec
from amqp.basic_message import Message as AmqpMessage
from amqp.exceptions import ChannelError, error_for_code
from amqp.transport import TCPTransport
from kombu.transport import pyamqp

from celeriac.fast_paths.amqp_messages import (
    COPIED,
    DecodedDelivery,
    decode_delivery,
    encode_ack_frame,
    encode_publish_frames,
)
from celeriac.fast_paths.json import FastJsonDecodeMixin
from celeriac.fast_paths.source_digests import is_fast_path_enabled

#: The size of one socket read. py-amqp itself makes nine reads per message.
_READ_BYTES = 65_536
#: Buffered messages are written to the socket once they reach this size.
_FLUSH_BYTES = 65_536
#: How long a read waits once a reply is overdue. The reply may have arrived while a callback was running.
_OVERDUE_READ_S = 0.05


class BufferedTcpTransport(TCPTransport):
    """py-amqp's TCP transport with a read buffer, which receives all available data in one call."""

    sock: socket.socket
    _read_buffer: bytes
    _received = b""
    _offset = 0

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._write_lock = threading.Lock()

    def write(self, s: bytes) -> None:
        # py-amqp has a lock for its own frames, which messages that `_FrameWriteBuffer` writes bypass.
        with self._write_lock:
            super().write(s)

    def read_next_delivery(self) -> DecodedDelivery | None:
        """Return the next complete delivery without blocking, or None if py-amqp must read the next frame.

        Raises:
            socket.timeout: If no data is available.
            OSError: If the connection is lost.
        """
        self._take_back_partial_frame()
        delivery = decode_delivery(self._received, self._offset)
        if delivery is None and self._supports_nonblocking_reads():
            if self._receive_nonblocking():
                delivery = decode_delivery(self._received, self._offset)
            elif self._offset == len(self._received):
                raise socket.timeout  # noqa: UP041 - as py-amqp raises it
        if delivery is not None:
            self._offset = delivery.end
        return delivery

    def may_have_data(self) -> bool:
        """Return whether data is available. Also return True if that cannot be checked without blocking."""
        is_buffered = bool(self._read_buffer) or self._offset < len(self._received)
        return is_buffered or not self._supports_nonblocking_reads() or self._receive_nonblocking()

    def _supports_nonblocking_reads(self) -> bool:
        """Return whether the socket supports non-blocking reads. Greenlet sockets block regardless of the flags."""
        has_flag = hasattr(socket, "MSG_DONTWAIT")  # Windows lacks it.
        return has_flag and isinstance(self.sock, _socket.socket) and not self.sock.gettimeout()

    def _receive_nonblocking(self) -> bool:
        """Append the available data to the buffer without blocking, and return whether there was any."""
        try:
            received = self.sock.recv(_READ_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError, InterruptedError:
            return False
        except OSError:
            self.connected = False
            raise
        if not received:
            self.connected = False
            raise OSError("Server unexpectedly closed connection")
        self._received, self._offset = self._received[self._offset :] + received, 0
        return True

    def _take_back_partial_frame(self) -> None:
        if self._read_buffer:  # py-amqp stores a partial frame here after a timeout.
            self._received, self._offset = self._read_buffer + self._received[self._offset :], 0
            self._read_buffer = b""

    def _read(self, n: int, initial: bool = False, *_: object, **__: object) -> bytes:
        self._take_back_partial_frame()
        end = self._offset + n
        while len(self._received) < end:
            try:
                received = self.sock.recv(_READ_BYTES)
            except BlockingIOError, InterruptedError:
                if initial and self.raise_on_initial_eintr:
                    raise TimeoutError from None
                continue
            if not received:
                raise OSError("Server unexpectedly closed connection")
            self._received, self._offset = self._received[self._offset :] + received, 0
            end = n
        read, self._offset = self._received[self._offset : end], end
        return read


class Connection(pyamqp.Connection):
    """A connection that decodes a whole delivery at once, and knows whether RabbitMQ is blocking it.

    Attributes:
        reply_timeout_s: How long a request may wait for its reply. A socket timeout cannot limit that, because every
            unrelated frame restarts it.
    """

    _transport: BufferedTcpTransport  # Only attributes that the TLS transport has too are used.
    is_blocked = False
    reply_timeout_s: float | None = None
    _requested_at: float | None = None

    def current_reply_timeout_s(self) -> float | None:
        """Return the reply timeout. It is read every second while a request waits, so it can shrink meanwhile."""
        return self.reply_timeout_s

    def on_reply(self, *, has_timed_out: bool) -> None:
        """Observe the end of a request that had a reply timeout."""

    @contextmanager
    def apply_reply_timeout(self) -> Iterator[None]:
        """Apply `reply_timeout_s` to a block. A timeout ends the connection, whose late reply would be misread."""
        if self.current_reply_timeout_s() is None:
            yield
            return
        outer_requested_at, self._requested_at = self._requested_at, time.monotonic()
        try:
            yield
        except TimeoutError:
            self.on_reply(has_timed_out=True)
            if self.connected:
                # Keep the descriptor open until the event loop has stopped watching it.
                self._transport.connected = False
                with suppress(OSError):
                    self._transport.sock.shutdown(socket.SHUT_RDWR)
            raise
        else:
            self.on_reply(has_timed_out=False)
        finally:
            self._requested_at = outer_requested_at

    def wait(self, *args: Any, **kwargs: Any) -> Any:
        with self.apply_reply_timeout():
            return super().wait(*args, **kwargs)

    def drain_events(self, timeout: float | None = None) -> None:
        while timeout is None and (requested_at := self._requested_at) is not None:
            left_s = requested_at + (self.current_reply_timeout_s() or math.inf) - time.monotonic()
            if left_s <= 1:
                timeout = max(left_s, _OVERDUE_READ_S)
                break
            with suppress(TimeoutError):
                super().drain_events(1)
                return
        super().drain_events(timeout)

    def _on_blocked(self) -> Any:
        self.is_blocked = True
        return super()._on_blocked()

    def _on_unblocked(self) -> Any:
        self.is_blocked = False
        return super()._on_unblocked()

    def abort(self) -> None:
        """Close the socket without waiting for an unresponsive server."""
        if self._transport is not None and self._transport.sock is not None:
            # Closing a TLS socket waits for the peer.
            self._transport.sock.settimeout(0.1)
        self.collect()

    def dispatch_next_delivery(self) -> bool:
        """Pass the next delivery to its consumer, or return False if the caller must use `blocking_read` instead.

        Exceptions from the consumer propagate.

        Raises:
            socket.timeout: If no data is available.
        """
        if type(self._transport) is not BufferedTcpTransport or not is_fast_path_enabled("amqp", COPIED):
            return False
        delivery = self._transport.read_next_delivery()
        if delivery is None:
            return False
        self.bytes_recv += 3  # The heartbeat check counts frames here, not bytes.
        channel = self.channels[delivery.channel]
        if channel.is_closing:
            # Let py-amqp log that it is ignoring the message.
            message = delivery.message
            channel.dispatch_method(message.frame_method, message.frame_args, message)
        else:
            channel._on_basic_deliver(*delivery[1:7])
        return True

    def process_available_frames(self) -> None:
        """Process the frames that have already arrived, without waiting for more."""
        transport = self.transport
        if type(transport) is BufferedTcpTransport and not transport.may_have_data():
            return
        with suppress(socket.timeout):
            while True:
                self.drain_events(timeout=0)


#: A message and its arguments for `basic_publish`.
type AddressedMessage = tuple[AmqpMessage, Mapping[str, Any]]


class DeliveredMessage(Protocol):
    """py-amqp's message as the server has delivered it. Its properties are also attributes."""

    body: bytes
    properties: dict[str, Any]
    delivery_info: dict[str, Any]

    @property
    def headers(self) -> dict[str, Any] | None: ...


class Message(FastJsonDecodeMixin, pyamqp.Message):
    """kombu's AMQP message, with faster JSON decoding."""


class ReopenableChannel(pyamqp.Channel):
    """A kombu channel that can be reopened, with hooks for when the broker closes it or cancels a consumer."""

    Message = Message

    def wait(self, *args: Any, **kwargs: Any) -> Any:
        if not isinstance(self.connection, Connection):
            return super().wait(*args, **kwargs)
        with self.connection.apply_reply_timeout():
            return super().wait(*args, **kwargs)

    def publish_messages_buffered(self, messages: Iterable[AddressedMessage]) -> None:
        """Publish messages, each with its `basic_publish` arguments, in few writes and without waiting for replies.

        Incoming frames, such as confirmations and notices that the connection is blocked, are processed between
        writes.
        """
        connection, buffer = self.connection, _FrameWriteBuffer(self.connection)
        is_fast = type(connection.transport) is BufferedTcpTransport and is_fast_path_enabled("amqp", COPIED)
        for message, arguments in messages:
            bits = arguments.get("mandatory", False) + 2 * arguments.get("immediate", False)
            frames = (
                encode_publish_frames(
                    self.channel_id,
                    message,
                    arguments["exchange"],
                    arguments["routing_key"],
                    bits,
                    connection.frame_max,
                )
                if is_fast and arguments.get("timeout") is None
                else None
            )
            if frames is None:
                buffer.flush_to_socket()
                pyamqp.Channel.basic_publish(self, message, **arguments)
            else:
                buffer.add(frames)
        buffer.flush_to_socket()

    def write_acks(self, tags: Sequence[int]) -> None:
        """Acknowledge deliveries individually, in a single write where possible."""
        connection = self.connection
        socket_ = connection and connection._transport
        if type(socket_) is BufferedTcpTransport and len(tags) > 1:
            socket_.write(b"".join(encode_ack_frame(self.channel_id, tag) for tag in tags))
            connection.bytes_sent += len(tags)
            return
        for tag in tags:
            pyamqp.Channel.basic_ack(self, tag)

    def write_nack(self, tag: int) -> None:
        """Requeue a delivery by the server's own tag. Since RabbitMQ 4.3, this does not count as a failure."""
        self.send_method(spec.Basic.Nack, "Lbb", (tag, False, True))

    def request_receipt(self, prefetch_count: int, on_reply: Callable[[], object]) -> None:
        """Repeat the prefetch count without waiting. The reply shows that the server has read all earlier frames."""
        self._callbacks[spec.Basic.QosOk] = on_reply
        self.send_method(spec.Basic.Qos, "lBb", (0, prefetch_count, False))

    def requeue_for_cancelled_consumer(self, consumer_tag: str, delivery_tag: int) -> None:
        """Requeue a delivery for a consumer that has been cancelled, by the server's own tag."""
        if consumer_tag not in (self.no_ack_consumers or ()):
            self.write_nack(delivery_tag)

    def reopen(self, connection: Connection) -> None:
        """Open the channel on another connection. The caller must restart its consumers."""
        number = connection._get_free_channel_id()
        self._pending.clear()
        self.connection, self.channel_id = connection, number
        connection.channels[number] = self
        self._do_revive()

    def on_closed(self) -> None:
        """Called when the server has closed the channel, before it is reopened."""

    def should_suppress_close_error(self, error: Exception) -> bool:
        """Return True to suppress the error with which the server closed the channel unprompted."""
        return False

    def on_consumer_cancelled(self, consumer_tag: str) -> bool:
        """Return True to suppress `ConsumerCancelled`. The consumer then keeps its callback."""
        return False

    def _on_close(self, *details: Any) -> None:
        is_reply = bool(self._pending)
        self.on_closed()
        try:
            super()._on_close(*details)
        except ChannelError as error:
            if is_reply or not self.should_suppress_close_error(error):
                raise

    def _on_basic_cancel(self, consumer_tag: str) -> None:
        if consumer_tag in self.cancel_callbacks or not self.on_consumer_cancelled(consumer_tag):
            super()._on_basic_cancel(consumer_tag)

    def _on_basic_deliver(self, consumer_tag: str, delivery_tag: int, *details: Any) -> None:
        if consumer_tag in self.callbacks:
            super()._on_basic_deliver(consumer_tag, delivery_tag, *details)
        else:
            # py-amqp would call `basic_reject`, which subclasses override to take their own delivery numbers.
            self.requeue_for_cancelled_consumer(consumer_tag, delivery_tag)


class NonBlockingPassiveDeclare(pyamqp.Channel):
    """A passive queue declaration that runs on its own channel, without waiting for the reply.

    A request for a queue whose node is down can take a long time. The reply is processed whenever the connection is
    read, and `on_done` is then called.
    """

    def __init__(self, connection: Connection, queue: str, on_done: Callable[[], None]) -> None:
        super().__init__(connection)
        self.started_at = time.monotonic()
        self.is_done = False
        self.error: Exception | None = None
        self.message_count = self.consumer_count = 0
        self._queue, self._on_done = queue, on_done
        self._callbacks[spec.Queue.DeclareOk] = self._on_declared
        self.send_method(spec.Channel.Open, "s", ("",))

    def _on_open_ok(self) -> None:
        self.is_open = True
        self.send_method(
            spec.Queue.Declare, "BsbbbbbF", (0, self._queue, True, False, False, False, False, None)
        )

    def _on_declared(self, _queue: str, message_count: int, consumer_count: int) -> None:
        self.message_count, self.consumer_count = message_count, consumer_count
        self.send_method(spec.Channel.Close, "BsBB", (0, "", 0, 0))
        self.is_done = True
        self._on_done()

    def _on_close(self, reply_code: int, reply_text: str, *method: int) -> None:
        self.send_method(spec.Channel.CloseOk)
        self.collect()
        self.error = error_for_code(reply_code, reply_text, method, ChannelError)
        self.is_done = True
        self._on_done()


class ReconnectableTransport(pyamqp.Transport):
    """A kombu transport that can replace its client's connection."""

    def replace_connection(self, connection: Any) -> None:
        """Make the client use another py-amqp connection."""
        client: Any = self.client
        client._connection = connection
        client.declared_entities.clear()
        connection.client = client

    def drop_connection(self, connection: Connection) -> None:
        """Drop a connection without the closing handshake."""
        super()._collect(connection)

    def drop_inherited_connection(self, connection: Any) -> None:
        """Drop a connection in a forked child. py-amqp would shut down the socket, which the parent is still using."""
        if connection is not None and (transport := connection._transport) is not None:
            sock, transport.sock = transport.sock, None
            if sock is not None:
                with suppress(OSError):
                    sock.close()
        super()._collect(connection)

    @override
    def _collect(self, connection: Connection) -> None:
        self.drop_connection(connection)


class _FrameWriteBuffer:
    """Frames that are written to the socket in one call."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._frames: list[bytes] = []
        self._bytes = 0

    def add(self, frames: bytes) -> None:
        self._frames.append(frames)
        self._bytes += len(frames)
        if self._bytes >= _FLUSH_BYTES:
            self.flush_to_socket()

    def flush_to_socket(self) -> None:
        if not self._frames:
            return
        frames, self._frames, self._bytes = self._frames, [], 0
        self._connection.process_available_frames()
        self._connection.transport.write(b"".join(frames))
        self._connection.bytes_sent += len(frames)
