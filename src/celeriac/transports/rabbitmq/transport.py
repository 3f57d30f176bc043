"""The kombu transport of the RabbitMQ broker: its consumers are not told when the connection is lost."""

from __future__ import annotations

import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from amqp.exceptions import (  # type: ignore[import-untyped]
    AccessRefused,
    ChannelError,
    ConsumerCancelled,
    FrameSyntaxError,
    NotAllowed,
    RecoverableConnectionError,
)
from amqp.method_framing import frame_handler  # type: ignore[import-untyped]

from celeriac.compat import amqp as compat
from celeriac.compat.amqp import LastingTransport, ReadingAhead
from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.plan.brokers import RABBITMQ, RABBITMQ_TLS
from celeriac.transports.holding import ACK_COMPANY_S, before_acks_of
from celeriac.transports.lease import TICK_S
from celeriac.transports.rabbitmq.channel import Channel
from celeriac.transports.rabbitmq.reconnecting import Reconnecting
from celeriac.transports.transport import DeliveringTransport
from celeriac.transports.waker import Waker

#: how long one turn may deliver before the loop gets to its other work, seconds
_TURN_S = 0.020
#: how long RabbitMQ may take for each answer while consumers begin anew, seconds
_ANSWERS_WITHIN_S = 10.0
_PAUSE_S = 1.0
#: how long another thread waits until the loop does not read, seconds
_LOOP_READS_S = 1.0
#: AMQP's type of the frame with a message's properties
_HEADER = 2


class Connection(compat.Connection):
    """kombu's own, with our channels, that no message ends whatever its properties are."""

    Channel = Channel

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **{"frame_handler": _frame_handler, **kwargs})

    def Transport(  # noqa: N802 - py-amqp's name
        self, host: Any, connect_timeout: Any, ssl: Any = False, *args: Any, **kwargs: Any
    ) -> Any:
        """Make the socket of this connection."""
        if ssl:
            return super().Transport(host, connect_timeout, ssl, *args, **kwargs)
        return ReadingAhead(host, connect_timeout, *args, **kwargs)


def _frame_handler(connection: Any, callback: Callable[..., Any]) -> Callable[[Any], bool]:
    """Return py-amqp's own handler of frames, that takes a message without its properties if it cannot read them."""
    take: Callable[[Any], bool] = frame_handler(connection, callback)

    def on_frame(frame: Any) -> bool:
        try:
            return take(frame)
        except (UnicodeDecodeError, FrameSyntaxError, struct.error):
            kind, channel, content = frame
            if kind != _HEADER:
                raise
            # Class, weight and size of the body; then the flags of no properties.
            return take((kind, channel, bytes(content[:12]) + b"\0\0"))

    return on_frame


class Transport(DeliveringTransport, LastingTransport):
    """`amqp://`, `pyamqp://`, with the options of kombu's own, `before_acks` of every LeasingTransport, and this:

    `quorum_queues` (names of queues that are made as quorum queues unless they are declared with a type).

    A connection that consumes, or that a worker sends heartbeats on, is made anew by itself when it is lost.
    """

    capabilities = RABBITMQ
    Connection = Connection
    connection_errors = (*LastingTransport.connection_errors, BrokerUnavailable)
    recoverable_connection_errors = (*LastingTransport.recoverable_connection_errors, BrokerUnavailable)

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.before_acks = before_acks_of(client.transport_options or {})
        self.channels: list[Channel] = []
        self._link: Any = None
        self._waker: Waker | None = None
        self._reconnecting: Reconnecting | None = None
        self._interrupted: list[Channel] = []
        self._pid = os.getpid()
        #: whether it is made anew by itself
        self.is_kept = False
        #: held by the thread that reads: another one would take the answers that it waits for
        self._reading = threading.RLock()
        self._is_opening = False
        self._tending: threading.Event | None = None
        self._turning = 0
        self._alarm: Any = None
        self.quorum_queues = frozenset((client.transport_options or {}).get("quorum_queues", ()))
        #: queues that exist with other arguments than they are declared with, and what RabbitMQ says of each
        self.differing: dict[str, str] = {}

    # kombu's connection.

    def establish_connection(self) -> Any:
        self.channels.clear()
        try:
            self._link = super().establish_connection()
        except (AccessRefused, NotAllowed) as refused:
            # Somebody may mend that meanwhile. To kombu it is for good, and a worker then asks anew without a pause.
            client: Any = self.client
            said = str(refused.reply_text).rstrip(".")
            raise BrokerUnavailable(
                "BROKER-040",
                f"RabbitMQ refuses this connection: {said}.",
                at=f"{client.host}/{client.virtual_host}",
                fix="check user, password and virtual host in the broker's URL",
            ) from refused
        return self._link

    def create_channel(self, connection: Any) -> Channel:
        channel: Channel = super().create_channel(connection)
        channel.owner = self
        self.channels.append(channel)
        return channel

    def forget(self, channel: Channel) -> None:
        """Have nothing to do with a channel that is closed."""
        if channel in self.channels:
            self.channels.remove(channel)

    def qos_semantics_matches_spec(self, connection: Any) -> bool:
        """Return that a prefetch count is for each consumer: RabbitMQ 4 and quorum queues know no other."""
        return True

    def verify_connection(self, connection: Any) -> bool:
        # One that is kept is not kombu's to make anew: its channels would be lost.
        return self.is_kept or bool(super().verify_connection(connection))

    def close_connection(self, connection: Any) -> None:
        for channel in self.channels:
            channel.settle_last()
        self._end()
        super().close_connection(self._link or connection)

    def let_go(self) -> None:
        if self._pid == os.getpid():
            # A fork shares the loop's descriptors with its parent.
            self.unregister_from_event_loop(self._link, self._loop)
        self._end()

    def _end(self) -> None:
        self.is_kept = False
        reconnecting, self._reconnecting = self._reconnecting, None
        if reconnecting is not None:
            reconnecting.stop()
        waker, self._waker = self._waker, None
        if waker is not None:
            waker.close()
        alarm, self._alarm = self._alarm, None
        if alarm is not None:
            alarm.cancel()
        tending, self._tending = self._tending, None
        if tending is not None:
            tending.set()
            self.before_acks.end()

    def heartbeat_check(self, connection: Any, rate: int = 2) -> None:
        self.is_kept = True
        if self.is_there():
            try:
                self._link.heartbeat_tick(rate=rate)
            except self.connection_errors as error:
                self._lose(error)

    # In its turn.

    def _sources(self) -> dict[int, Callable[[], Any]]:
        if self._waker is None:
            self._waker = Waker()
        sources: dict[int, Callable[[], Any]] = {self._waker.fileno(): self._waker.clear}
        if self._reconnecting is None and self._link is not None and self._link.connected:
            sources[self._link.sock.fileno()] = _read_in_turn
        return sources

    def _go_round(self) -> None:
        self.wake()

    def wake(self) -> None:
        """Have the loop come round; from any thread."""
        if self._waker is not None:
            self._waker.wake()

    def is_in_turn(self) -> bool:
        """Return whether the calling thread writes the acks soon."""
        return threading.get_ident() in (self.loop_thread, self._turning)

    def _deliver_all(self) -> int:
        self.is_kept = True
        if not self._reading.acquire(blocking=False):
            return 0  # `asking` has the loop come round
        try:
            return self._deliver_here() if self.is_there() else 0
        finally:
            self._reading.release()

    def _deliver_here(self) -> int:
        self._turning, count = threading.get_ident(), 0
        try:
            count = self._read_all()
            while self._interrupted:
                self._begin_anew([self._interrupted.pop()])
        except (*self.connection_errors, ChannelError) as error:
            if self._link.connected and not isinstance(error, ChannelError):
                raise  # of what a consumer called: this connection works
            self._lose(error)
        finally:
            self._turning = 0
            self._settle()
        return count

    def _settle(self) -> None:
        """Write the acks that are due, and have the loop come round for the others.

        RabbitMQ sends as many messages as it has acks for: a few at a time, for good, if it gets a few at a time.
        """
        waits = False
        for channel in self.channels:
            if self._loop is None:
                channel.settle()
            elif channel.settle_due():
                waits = True
        if waits and self._alarm is None:
            self._alarm = self._loop.call_later(ACK_COMPANY_S, self._on_alarm)

    def _on_alarm(self) -> None:
        self._alarm = None
        self._settle()

    def _read_all(self) -> int:
        count, until = 0, time.monotonic() + _TURN_S
        while time.monotonic() < until:
            try:
                count += self._link.deliver_next() or bool(self._link.blocking_read(timeout=0))
            except socket.timeout:  # noqa: UP041 - as py-amqp raises it
                break
        return count

    # Going on.

    @property
    def reaches_server(self) -> bool:
        """Whether the server is there; while it is not, this transport tries on by itself and tells nobody else."""
        return self._reconnecting is None

    def is_there(self) -> bool:
        """Return whether there is a connection, and take up the one that was made in place of a lost one."""
        if self._reconnecting is None and not self._is_opening:
            if self.is_kept and not self._link.connected:
                self._lose(ConnectionResetError("the connection was closed"))
            else:
                return True
        if not self._reading.acquire(timeout=_LOOP_READS_S):
            return False
        try:
            return self._reconnecting is None or self._take_up(self._reconnecting.made)
        finally:
            self._reading.release()

    def _take_up(self, made: Any) -> bool:
        if made is None:
            return False
        self._is_opening = True
        self._reconnecting = None
        self._link = made
        self.put(made)
        try:
            with made.transport.having_timeout(_ANSWERS_WITHIN_S):
                for channel in self.channels:
                    channel.reopen(made)
                self._begin_anew(self.channels)
        except (*self.connection_errors, ChannelError) as error:
            self._lose(error, pause_s=_PAUSE_S)
            return False
        finally:
            self._is_opening = False
        emit("broker", "rabbitmq.back")
        return True

    def _begin_anew(self, channels: list[Channel]) -> None:
        queues = frozenset[str]().union(*(channel.queues for channel in channels))
        for channel in self.channels:
            channel.declare_anew(queues)
        for channel in channels:
            channel.consume_anew()

    def interrupted(self, channel: Channel, error: Exception) -> None:
        """Begin a channel's consumers anew after what is being read now."""
        why = "its queue was deleted or has moved" if isinstance(error, ConsumerCancelled) else error
        emit("broker", "rabbitmq.interrupted", error=why)
        self._interrupted.append(channel)

    def _lose(self, error: Exception, pause_s: float = 0.0) -> None:
        """Let go of a connection, and have another made."""
        emit("broker", "rabbitmq.lost", error=error)
        for descriptor in list(self._watched):
            # Before its number can be another's.
            self._loop.remove_reader(descriptor)
        self._watched.clear()
        self._interrupted.clear()
        with suppress(Exception):
            self._link.transport.sock.settimeout(0.1)
        with suppress(Exception):
            self._link.collect()
        for channel in self.channels:
            channel.begin_anew()
        self._reconnecting = Reconnecting(self.client, self.wake, pause_s)

    # What channels ask.

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Have the calling thread alone read, while it waits for answers: a loop reads this connection, too.

        Raises: RecoverableConnectionError if the loop is busy with a task, which may be waiting for this very thread.
        """
        if not self._reading.acquire(timeout=_LOOP_READS_S):
            raise RecoverableConnectionError("the connection is in use by the worker's loop")
        try:
            yield
        finally:
            self._reading.release()
            if threading.get_ident() != self.loop_thread:
                self.wake()

    def begin_settling(self) -> None:
        """Have gathered results written before acks from now on, and acks and heartbeats whatever the loop does."""
        if self._tending is None:
            self._tending = threading.Event()
            self.before_acks.begin()
            threading.Thread(
                target=self._tend, args=(self._tending,), name="celeriac-rabbitmq-heartbeat", daemon=True
            ).start()

    def _tend(self, is_over: threading.Event) -> None:
        """Do what a loop does not that runs a task itself, or waits for the last ones."""
        beaten_at = time.monotonic()
        while not is_over.wait(TICK_S):
            for channel in list(self.channels):
                channel.settle()
            interval_s = getattr(self._link, "heartbeat", 0)
            if interval_s and time.monotonic() - beaten_at > interval_s / 3:
                beaten_at = time.monotonic()
                with suppress(Exception):
                    self._link.send_heartbeat()


class TlsTransport(Transport):
    """`amqps://`."""

    capabilities = RABBITMQ_TLS

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        client.ssl = client.ssl or True


def _read_in_turn() -> None:
    """Nothing: each turn of the loop reads."""
