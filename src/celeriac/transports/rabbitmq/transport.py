"""The kombu transport for RabbitMQ, which reconnects without interrupting the worker."""

import math
import os
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, override

from amqp.exceptions import (
    AccessRefused,
    ChannelError,
    FrameSyntaxError,
    NotAllowed,
    RecoverableConnectionError,
)
from amqp.method_framing import frame_handler
from kombu.connection import Connection as KombuConnection
from kombu.exceptions import OperationalError
lazy from kombu.asynchronous.timer import Entry

from celeriac.errors import BrokerUnavailable
from celeriac.events import emit
from celeriac.internals import amqp as internals
from celeriac.internals.amqp import BufferedTcpTransport, ReconnectableTransport
from celeriac.plan import Plan
from celeriac.plan.brokers import RABBITMQ
from celeriac.system import silence
from celeriac.system.polling import wait_until_readable
from celeriac.system.waker import EventLoopWaker
from celeriac.transports.driver import ReceivingWorker
from celeriac.transports.lease_timing import UPKEEP_INTERVAL_S
from celeriac.transports.pacing import Linger
from celeriac.transports.rabbitmq import consumer_timeout
from celeriac.transports.rabbitmq.alarms import ALARMS
from celeriac.transports.rabbitmq.channel import Channel
from celeriac.transports.rabbitmq.delay_queues import configured_delay_queue_expiry_s
from celeriac.transports.rabbitmq.policies import warn_of_lossy_policies
from celeriac.transports.rabbitmq.reconnecting import Reconnector, temporary_connection
from celeriac.transports.rabbitmq.topology import TopologyManager
from celeriac.transports.transport import MAX_LOOP_SLEEP_S, EventLoopTransport, Sources
from celeriac.transports.unacked import ACK_BATCH_WINDOW_S, load_pre_ack_buffer

#: How long one loop iteration may deliver messages before the loop does its other work.
_DELIVERY_SLICE_S = 0.020
#: How long a worker's event loop waits for a reply before it gives up the connection.
_REPLY_TIMEOUT_S = 15.0
#: The same for any connection of a process that is stopping.
_STOPPING_REPLY_TIMEOUT_S = 5.0
#: How long a connection that only listens may be idle before it is checked, and how long the check may take.
_IDLE_CHECK_S = 10.0
#: How long such a connection waits for a server that accepts no new connection either, and for each attempt.
_STALL_MAX_S, _STALL_CHECK_S = 60.0, 2.0
_RECOVERY_RETRY_S = 1.0
#: How often a worker verifies that its consumers still exist.
_CONSUMER_CHECK_S = 15.0
#: How long another thread waits for the event loop to stop reading.
_READ_LOCK_TIMEOUT_S = 1.0
_HAND_OVER_POLL_S = 0.005
#: The AMQP frame type that carries a message's properties.
_HEADER_FRAME = 2


class Connection(internals.Connection):
    """A py-amqp connection that uses Celeriac's channels and tolerates malformed message properties.

    Args:
        blocked_timeout: How long a confirmation may take during a resource alarm, in seconds. Only connections
            that are dedicated to publishing have one.
    """

    Channel = Channel

    def __init__(self, *args: Any, blocked_timeout: float | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **{"frame_handler": _frame_handler_ignoring_bad_properties, **kwargs})
        self.blocked_timeout_s = blocked_timeout

    def current_reply_timeout_s(self) -> float | None:
        # A publisher has socket timeouts instead.
        if self.read_timeout or not silence.is_stopping():
            return self.reply_timeout_s
        is_given_up = silence.is_given_up(self.host)
        timeout_s = silence.STOPPING_TIMEOUT_S if is_given_up else _STOPPING_REPLY_TIMEOUT_S
        return min(self.reply_timeout_s or math.inf, timeout_s)

    def on_reply(self, *, has_timed_out: bool) -> None:
        (silence.record_timeout if has_timed_out else silence.record_reply)(self.host)

    def connect(self, *args: Any, **kwargs: Any) -> Any:
        """Open the connection."""
        if self.connected:
            return super().connect(*args, **kwargs)
        if silence.is_given_up(self.host):
            self.connect_timeout = silence.STOPPING_TIMEOUT_S
        try:
            reply = super().connect(*args, **kwargs)
        except TimeoutError:
            silence.record_timeout(self.host)
            raise
        silence.record_reply(self.host)
        return reply

    def Transport(  # noqa: N802 - py-amqp's name
        self,
        host: str,
        connect_timeout: float | None,
        ssl: bool | Mapping[str, object] = False,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Create the connection's socket."""
        if ssl:
            return super().Transport(host, connect_timeout, ssl, *args, **kwargs)
        return BufferedTcpTransport(host, connect_timeout, *args, **kwargs)


def _frame_handler_ignoring_bad_properties(
    connection: internals.Connection, callback: Callable[..., object]
) -> Callable[[Any], bool]:
    """Return a frame handler that delivers a message without its properties if they cannot be decoded."""
    handle: Callable[[Any], bool] = frame_handler(connection, callback)

    def on_frame(frame: Any) -> bool:
        try:
            return handle(frame)
        except UnicodeDecodeError, FrameSyntaxError, struct.error:
            frame_type, channel, payload = frame
            if frame_type != _HEADER_FRAME:
                raise
            # Keep the class, weight and body size, and clear the property flags.
            return handle((frame_type, channel, bytes(payload[:12]) + b"\0\0"))

    return on_frame


#: In the annotations of `Transport`, the name `Connection` would mean its attribute.
type BrokerConnection = Connection


class Transport(EventLoopTransport, ReconnectableTransport):
    """The transport for `amqp://` and `pyamqp://`.

    It accepts kombu's transport options, `before_acks` as in `LeasingTransport`, `letters_queue`, and `quorum_queues`
    and `classic_queues`, which name the queues to create with that type unless their declaration specifies one.

    Attributes:
        link: The current py-amqp connection.
        reconnects: Whether a lost connection is replaced automatically. This starts once the connection consumes or
            sends heartbeats.
        is_worker: Whether this is a worker's task connection, on which an unavailable queue is not an error.
        worker_consumer: The consumer of that worker.
        publishes_events: Whether this is the connection on which a worker publishes its events.
    """

    capabilities = RABBITMQ
    needs_heartbeats = True
    Connection = Connection
    connection_errors = (*ReconnectableTransport.connection_errors, BrokerUnavailable)
    recoverable_connection_errors = (*ReconnectableTransport.recoverable_connection_errors, BrokerUnavailable)

    def __init__(self, client: KombuConnection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        options = client.transport_options or {}
        self.before_acks = load_pre_ack_buffer(options)
        self.topology = TopologyManager(self, options)
        configured_delay_queue_expiry_s(
            options
        )  # Reject an invalid value now, rather than at the first delayed task.
        self.channels: list[Channel] = []
        self.link: Any = None
        self.reconnects = self.is_worker = self.publishes_events = False
        self.worker_consumer: ReceivingWorker | None = None
        self._waker: EventLoopWaker | None = None
        self._reconnector: Reconnector | None = None
        self._pid = os.getpid()
        #: Held by the thread that reads the socket. A second reader would consume its replies.
        self._read_lock = threading.RLock()
        #: The depth of `block_loop_reads`, and the thread that is waiting for the socket in `drain_events`.
        self._blocking_depth = self._waiting_thread = 0
        self._is_restoring = False
        self._stop_ack_flushing: threading.Event | None = None
        self._delivering_thread = 0
        self._ack_timer: Entry | None = None
        #: The connection's count of received frames, and when it last changed.
        self._last_input = (-1, 0.0)
        self._probed_at = 0.0
        self._lingering = Linger()

    @property
    def mismatched_queue_errors(self) -> dict[str, str]:
        """RabbitMQ's error for each queue that exists with other arguments than it was declared with."""
        return self.topology.differing

    # Opening and closing.

    @override
    def establish_connection(self) -> BrokerConnection:
        self._pid = os.getpid()
        self.channels.clear()
        self.topology.forget_connection_state()
        client: Any = self.client
        try:
            with _with_hostname_verification(client):
                self._raise_if_resource_alarm_active(client)
                self.link = super().establish_connection()
        except (AccessRefused, NotAllowed) as error:
            # An operator can fix this. kombu treats it as permanent, which makes a worker retry without a delay.
            raise BrokerUnavailable(
                "BROKER-040",
                f"RabbitMQ refuses this connection: {str(error.reply_text).rstrip('.')}.",
                at=f"{client.host}/{client.virtual_host}",
                fix="check user, password and virtual host in the broker's URL",
            ) from error
        except ssl.SSLCertVerificationError as error:
            raise BrokerUnavailable(
                "BROKER-644",
                f"RabbitMQ's TLS certificate is not accepted: {str(error.verify_message).rstrip('.')}.",
                at=client.host,
                fix="connect by a name in the certificate, or set server_hostname or ca_certs in broker_use_ssl",
            ) from error
        if self.is_worker:
            self._set_broker_reply_timeout()
        return self.link

    def _set_broker_reply_timeout(self) -> None:
        if self.link is not None:
            self.link.reply_timeout_s = _REPLY_TIMEOUT_S

    def _raise_if_resource_alarm_active(self, client: KombuConnection) -> None:
        hostname = "127.0.0.1" if client.hostname in (None, "localhost") else client.hostname
        address = f"{hostname}:{client.port or self.default_connection_params['port']}"
        if "blocked_timeout" in (client.transport_options or {}) and ALARMS.get().is_server_blocking(address):
            raise BrokerUnavailable(
                "BROKER-645",
                "RabbitMQ is blocking publishers because of a memory or disk alarm.",
                at=address,
                fix="let workers drain the queues, or give RabbitMQ more memory or disk space",
            )

    @override
    def create_channel(self, connection: BrokerConnection) -> Channel:
        channel: Channel = super().create_channel(connection)
        channel.owner = self
        self.channels.append(channel)
        return channel

    def remove_channel(self, channel: Channel) -> None:
        """Stop managing a channel that is being closed."""
        if channel in self.channels:
            self.channels.remove(channel)

    @override
    def qos_semantics_matches_spec(self, connection: BrokerConnection) -> bool:
        """Make Celery use per-consumer prefetch, the only kind that RabbitMQ 4 and quorum queues support."""
        return True

    @override
    def verify_connection(self, connection: BrokerConnection) -> bool:
        # If kombu replaced the connection itself, the channels and their deliveries would be lost.
        return self.reconnects or bool(super().verify_connection(connection))

    def close_connection(self, connection: BrokerConnection) -> None:
        for channel in self.channels:
            channel.flush_acks_before_close()
        connection = self.link or connection
        if connection.is_blocked:
            # RabbitMQ would not read the request to close.
            self.drop_connection(connection)
            return
        self._stop_background_threads()
        super().close_connection(connection)

    def drop_connection(self, connection: BrokerConnection) -> None:
        if self._pid != os.getpid():
            # A forked child shares the socket and the event loop's descriptors with its parent.
            self._stop_background_threads()
            self.drop_inherited_connection(connection)
            return
        self.unregister_from_event_loop(self.link, self._loop)
        self._stop_background_threads()
        if not (
            connection is not None and connection.is_blocked and ALARMS.get().take_over_if_blocked(connection)
        ):
            super().drop_connection(connection)

    def _stop_background_threads(self) -> None:
        self.reconnects = False
        reconnector, self._reconnector = self._reconnector, None
        if reconnector is not None:
            reconnector.stop()
        waker, self._waker = self._waker, None
        if waker is not None:
            waker.close()
        timer, self._ack_timer = self._ack_timer, None
        if timer is not None:
            timer.cancel()
        stop_settling, self._stop_ack_flushing = self._stop_ack_flushing, None
        if stop_settling is not None:
            stop_settling.set()
            self.before_acks.end()

    @override
    def heartbeat_check(self, connection: BrokerConnection, rate: int = 2) -> None:
        self.reconnects = True
        if self.is_connected():
            try:
                if self.is_worker and wait_until_readable([self.link.sock.fileno()], 0):
                    # py-amqp counts only the frames that it has read, and a loop that is running a task reads none.
                    self.link.bytes_recv += 1
                self.link.heartbeat_tick(rate=rate)
            except self.connection_errors as error:
                silence.record_timeout(self.link.host)
                self._start_background_reconnect(error)

    # The worker.

    def prepare_worker(self, consumer: ReceivingWorker) -> None:
        self.is_worker, self.worker_consumer = True, consumer
        self._set_broker_reply_timeout()

    def set_longest_hold(self, hold_s: float) -> None:
        """Give new consumers a timeout that exceeds `hold_s`, if the server allows it."""
        self.topology.longest_hold_s = hold_s

    def warn_of_unsafe_settings(self, plan: Plan, queues: Collection[str]) -> None:
        """Log the policies that discard tasks, and a consumer timeout that is too short and cannot be changed."""
        client: Any = self.client
        topology, with_policies = (
            self.topology,
            warn_of_lossy_policies(plan, client.virtual_host or "/", queues),
        )
        if topology.longest_hold_s is not None and not topology.has_timeout_per_consumer:
            consumer_timeout.warn_if_too_short(
                topology.longest_hold_s, topology.stated_timeout_s, queues, with_policies
            )

    def enable_background_reconnection(self) -> None:
        """Enable automatic reconnection in the background for a connection that does not consume."""
        self.reconnects = self.publishes_events = True
        self._set_broker_reply_timeout()

    @property
    def is_publishing_blocked(self) -> bool:
        return ALARMS.get().is_server_blocking()

    @property
    def reaches_server(self) -> bool:
        return self._reconnector is None

    @property
    def unavailable_queues(self) -> list[str]:
        queues = (queue for channel in self.channels for queue in channel.consumed_task_queue_names)
        return [queue for queue in queues if self.topology.queue_outage_reason(queue)]

    @property
    def not_ready_reason(self) -> str:
        return "; ".join(
            f'cannot consume from queue "{queue}": {self.topology.queue_outage_reason(queue)}'
            for queue in self.unavailable_queues
        )

    # Delivering.

    def _sources(self) -> Sources:
        if self._waker is None:
            self._waker = EventLoopWaker()
        sources: Sources = {self._waker: self._waker.clear}
        if self._reconnector is None and self.link is not None and self.link.connected:
            sources[self.link.sock] = _noop_readable_callback
        return sources

    def _wait_until_readable(self, timeout_s: float) -> None:
        if self._blocking_depth:
            time.sleep(min(timeout_s, _HAND_OVER_POLL_S))
            return
        try:
            self._waiting_thread = threading.get_ident()
            super()._wait_until_readable(timeout_s)
        finally:
            self._waiting_thread = 0

    def _request_immediate_iteration(self) -> None:
        self.wake()

    def wake(self) -> None:
        """Make the event loop run another iteration. Any thread may call this."""
        if self._waker is not None:
            self._waker.wake()

    def is_in_delivery_loop(self) -> bool:
        """Return whether the calling thread will send the buffered acknowledgements soon."""
        return threading.get_ident() in (self.loop_thread, self._delivering_thread)

    def _deliver_available_messages(self) -> int:
        self.reconnects = True
        if not self._read_lock.acquire(blocking=False):
            return 0  # `block_loop_reads` wakes the loop when it ends.
        try:
            count = self._deliver_messages_and_restart_consumers() if self.is_connected() else 0
            only_listens = not (self.is_worker or self.publishes_events or self._stop_ack_flushing)
            if only_listens and not (count or self._reconnector):
                self._check_idle_connection()
            return count
        finally:
            self._read_lock.release()

    def _check_idle_connection(self) -> None:
        """Make a request on an idle connection that only listens, which would never notice that it was dropped.

        Raises:
            BrokerUnavailable: If there is no reply. The caller should listen on a new queue, because RabbitMQ may
                still be sending the old one's messages to this connection.
        """
        link, now = self.link, time.monotonic()
        if link is None or not link.connected or link.is_blocked or not self.channels:
            return
        frames, changed_at = self._last_input
        if link.bytes_recv != frames:
            self._last_input = link.bytes_recv, now
        elif now - max(changed_at, self._probed_at) > _IDLE_CHECK_S:
            is_unanswered, self._probed_at = self._probed_at > changed_at, now
            if not is_unanswered:
                self.channels[0].probe()
            # After a stall, RabbitMQ delivers to the old queue before a new one could be declared.
            elif now - changed_at > _STALL_MAX_S or self._is_only_this_connection_silent():
                self.reconnects = False
                link.abort()
                raise BrokerUnavailable(
                    "BROKER-041",
                    f"RabbitMQ has not responded for {_IDLE_CHECK_S:g}s.",
                    at=link.host,
                    fix="check that the server is running and reachable",
                )

    def _is_only_this_connection_silent(self) -> bool:
        client: Any = self.client
        other = client.clone(transport_options=client.transport_options | {"connect_timeout": _STALL_CHECK_S})
        with suppress(OperationalError, *self.connection_errors), temporary_connection(other):
            return not wait_until_readable([self.link.sock.fileno()], _STALL_CHECK_S)
        return False

    def _deliver_messages_and_restart_consumers(self) -> int:
        self._delivering_thread, count = threading.get_ident(), 0
        try:
            has_lingered = self._linger()
            count = self._read_and_deliver_available_messages()
            self._lingering.record_batch(count, time.monotonic(), has_lingered=has_lingered)
            if (
                any(channel.needs_maintenance for channel in self.channels)
                and self._restart_or_update_channel_consumers()
            ):
                # Messages that arrived together with a reply are buffered, and would not wake the loop.
                count += self._read_and_deliver_available_messages()
        except (*self.connection_errors, ChannelError) as error:
            if self.link.connected and not isinstance(error, ChannelError):
                raise  # The error comes from a consumer's callback, not from this connection.
            self._start_background_reconnect(error)
        finally:
            self._delivering_thread = 0
            self._send_due_acks()
        return count

    def _linger(self) -> bool:
        """Let short tasks collect in the socket, so that a slot takes several at once. Return whether it waited."""
        # Without reading ahead, RabbitMQ sends too few messages to make a batch.
        demands = (channel.demand for channel in self.channels if channel.read_ahead_count)
        if not any(demand is not None and demand.prefers_batches for demand in demands):
            return False
        now = time.monotonic()
        wait_s = self._lingering.next_batch_at(now) - now
        if wait_s <= 0:
            return False
        time.sleep(wait_s)
        return True

    def _read_and_deliver_available_messages(self) -> int:
        count, deadline = 0, time.monotonic() + _DELIVERY_SLICE_S
        while time.monotonic() < deadline:
            try:
                count += self.link.dispatch_next_delivery() or bool(self.link.blocking_read(timeout=0))
            except socket.timeout:  # noqa: UP041 - as py-amqp raises it
                break
        return count

    def _send_due_acks(self) -> None:
        """Send the acknowledgements that are due, and set a timer for the others.

        RabbitMQ sends one message for each acknowledgement, so small batches of them would keep every batch small.
        """
        has_remaining = False
        for channel in self.channels:
            if self._loop is None:
                channel.flush_buffered_acks()
            elif channel.send_due_acks():
                has_remaining = True
        if has_remaining and self._ack_timer is None:
            self._ack_timer = self._loop.call_later(ACK_BATCH_WINDOW_S, self._on_ack_timer)

    def _on_ack_timer(self) -> None:
        self._ack_timer = None
        self._send_due_acks()

    # Recovery.

    def is_connected(self) -> bool:
        """Return whether the connection is usable, after switching to its replacement if that is ready."""
        if self.link is None:
            return False
        if self._reconnector is None and not self._is_restoring:
            if self.link.connected:
                return True
            if not self.reconnects:
                return False
            self._start_background_reconnect(ConnectionResetError("the connection was closed"))
        if not self._read_lock.acquire(timeout=_READ_LOCK_TIMEOUT_S):
            return False
        try:
            return self._reconnector is None or self._switch_to_connection(self._reconnector.connection)
        finally:
            self._read_lock.release()

    def _switch_to_connection(self, connection: BrokerConnection) -> bool:
        if connection is None:
            return False
        self._is_restoring = True
        self._reconnector = None
        self.link = connection
        self.replace_connection(connection)
        self._set_broker_reply_timeout()
        try:
            for channel in self.channels:
                channel.reopen(connection)
            self.topology.redeclare_exchanges()
        except (*self.connection_errors, ChannelError) as error:
            self._start_background_reconnect(error, _RECOVERY_RETRY_S)
            return False
        finally:
            self._is_restoring = False
        emit("broker", "rabbitmq.back")
        self.wake()
        return True

    def _restart_or_update_channel_consumers(self) -> bool:
        """Restart stopped consumers. Return False if the connection failed."""
        self._set_broker_reply_timeout()
        try:
            # In reverse, so that the control channel delivers revocations before the first channel's tasks.
            for channel in reversed(list(self.channels)):
                if channel.needs_maintenance:
                    channel.restart_or_update_consumers()
        except self.connection_errors as error:
            self._start_background_reconnect(error, _RECOVERY_RETRY_S)
        return self._reconnector is None

    def _start_background_reconnect(self, error: Exception, delay_s: float = 0.0) -> None:
        """Discard the connection and start replacing it."""
        if self._reconnector is not None:
            return
        emit("broker", "rabbitmq.lost", error=error)
        for descriptor in list(self._watched.values()):
            # Do this before closing the socket, after which its descriptor can be reused.
            self._loop.remove_reader(descriptor)
        self._watched.clear()
        with suppress(Exception):
            self.link.abort()
        self.topology.forget_connection_state()
        for channel in self.channels:
            channel.on_closed()
        self._reconnector = Reconnector(self.client, self.wake, delay_s)

    # Services for channels.

    @contextmanager
    def block_loop_reads(self) -> Iterator[None]:
        """Keep the event loop from reading while the calling thread waits for replies.

        Raises:
            RecoverableConnectionError: If the loop is running a task, which could be waiting for the calling thread.
        """
        if not self._read_lock.acquire(timeout=_READ_LOCK_TIMEOUT_S):
            raise RecoverableConnectionError("the connection is in use by the worker's loop")
        self._blocking_depth += 1
        try:
            # eventlet raises an error if two green threads wait for one socket.
            # The wait is bounded, because a signal handler may be holding up the loop.
            give_up_at = time.monotonic() + _READ_LOCK_TIMEOUT_S
            while self._waiting_thread not in (0, threading.get_ident()) and time.monotonic() < give_up_at:
                self.wake()
                time.sleep(_HAND_OVER_POLL_S)
            yield
        finally:
            self._blocking_depth -= 1
            self._read_lock.release()
            if threading.get_ident() != self.loop_thread:
                self.wake()

    def start_ack_flushing(self) -> None:
        """Start buffering results, and start the thread that sends acks and heartbeats while the loop is busy."""
        # Tasks can start before the event loop does. Celery's own reconnection would run them a second time.
        self.reconnects = True
        self._set_broker_reply_timeout()
        if self._stop_ack_flushing is None:
            self._stop_ack_flushing = stopped = threading.Event()
            self.before_acks.begin()
            threading.Thread(
                target=self._send_acks_and_heartbeats_periodically,
                args=(stopped,),
                name="celeriac-rabbitmq-heartbeat",
                daemon=True,
            ).start()

    def _upkeep_interval_s(self) -> float:
        channels = list(self.channels)
        may_run_tasks_in_loop = self.is_worker and all(channel.demand is None for channel in channels)
        has_work = any(channel.needs_maintenance or channel.held_deliveries() for channel in channels)
        has_fast_heartbeats = 0 < (getattr(self.link, "heartbeat", 0) or 0) < 10 * MAX_LOOP_SLEEP_S
        if may_run_tasks_in_loop or has_work or has_fast_heartbeats:
            return UPKEEP_INTERVAL_S
        return MAX_LOOP_SLEEP_S

    def _send_acks_and_heartbeats_periodically(self, stopped: threading.Event) -> None:
        """Send acknowledgements and heartbeats while the loop is running a task or waiting to shut down."""
        last_heartbeat_at = last_check_at = time.monotonic()
        while not stopped.wait(self._upkeep_interval_s()):
            if time.monotonic() - last_check_at > _CONSUMER_CHECK_S:
                last_check_at = time.monotonic()
                for channel in list(self.channels):
                    channel.request_dropped_consumer_check()
            for channel in list(self.channels):
                channel.flush_buffered_acks()
                if channel.needs_maintenance:
                    self.wake()
            interval_s = getattr(self.link, "heartbeat", 0)
            if interval_s and time.monotonic() - last_heartbeat_at > interval_s / 3:
                last_heartbeat_at = time.monotonic()
                with suppress(Exception):
                    self.link.send_heartbeat()


class TlsTransport(Transport):
    """The transport for `amqps://`."""

    def __init__(self, client: KombuConnection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        client.ssl = client.ssl or True


@contextmanager
def _with_hostname_verification(client: KombuConnection) -> Iterator[None]:
    """Make py-amqp check the name in the server's certificate, which it does only if it is given a name.

    The client's settings are restored afterwards, because the next failover address has another name.
    """
    hostname, tls = client.hostname, client.ssl
    if not tls:
        yield
        return
    options = dict(tls) if isinstance(tls, dict) else {}
    if options.get("cert_reqs") == ssl.CERT_NONE:
        # Python rejects a name check on an unverified certificate.
        options.pop("server_hostname", None)
    else:
        options["server_hostname"] = options.get("server_hostname") or hostname or "localhost"
        if options.get("context"):
            options["context"] = {"check_hostname": True, **options["context"]}
    client.ssl = options
    try:
        yield
    finally:
        # kombu replaces "localhost" with an address.
        client.hostname, client.ssl = hostname or "localhost", tls


def _noop_readable_callback() -> None:
    """Do nothing, because every loop iteration reads the socket."""
