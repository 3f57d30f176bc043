"""Declaring queues, exchanges and bindings, and restoring them after a failure, one queue at a time."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from amqp.channel import Channel
from amqp.exceptions import (
    ChannelError,
    NotFound,
    PreconditionFailed,
    RecoverableConnectionError,
    ResourceLocked,
)
from amqp.protocol import queue_declare_ok_t

from celeriac.events import emit
from celeriac.internals.amqp import NonBlockingPassiveDeclare
from celeriac.system.backoff import doubled_delay_s
from celeriac.transports.rabbitmq import consumer_timeout
from celeriac.transports.rabbitmq.identity import get_or_assign_queue_token, queue_still_has_token
lazy from celeriac.transports.rabbitmq.transport import Connection, Transport

#: A queue that takes longer to respond to a probe counts as unavailable.
_PROBE_TIMEOUT_S = 5.0
#: A probe can keep waiting for a leader that has been replaced, so a new one is sent after this time.
_PROBE_LIFETIME_S = 15.0
_FIRST_RETRY_S, _LONGEST_RETRY_S = 0.5, 5.0
#: A request that times out costs the connection. The next connection starts the other consumers during this time.
_FIRST_TIMEOUT_RETRY_S = 4.0
#: A refused consumer closes its channel, which requeues the messages of the channel's other consumers.
_LONGEST_CONSUME_RETRY_S = 60.0
#: The first RabbitMQ version with a default delivery limit, and with -1 as the value that disables it.
_LIMITED_SINCE = 4
#: The first RabbitMQ version that is known to notify the consumers of a deleted quorum queue.
_NOTIFIES_SINCE = 4
#: The first RabbitMQ version in which basic.nack does not add to a message's delivery count.
_FREE_NACKS_SINCE = (4, 3)
#: The suffix of the queues for remote control commands and their replies.
_MAILBOX_SUFFIX = ".pidbox"
_UNRESPONSIVE = "the queue does not respond"
_LOAD_PROBE_EVERY_S = 1.0


class QueueOptions(NamedTuple):
    """The parameters of a queue declaration."""

    durable: bool
    exclusive: bool
    auto_delete: bool
    arguments: dict[str, object]

    @property
    def is_temporary(self) -> bool:
        """Whether RabbitMQ deletes the queue when its consumer, its connection or its node goes away."""
        return self.exclusive or self.auto_delete or not self.durable


class QueueBinding(NamedTuple):
    """The parameters of a queue binding."""

    exchange: str
    routing_key: str
    arguments: dict[str, object] | None


@dataclass
class ChannelDeclarations:
    """Everything that one channel has declared, by name."""

    exchanges: dict[str, dict[str, object]] = field(default_factory=dict)
    queues: dict[str, QueueOptions] = field(default_factory=dict)
    bindings: dict[str, list[QueueBinding]] = field(default_factory=dict)


class _QueueOutage(NamedTuple):
    reason: str
    delay_s: float
    retry_at: float


class TopologyManager:
    """Declares one connection's queues, exchanges and bindings, and tracks which queues are unavailable.

    Each declaration uses a temporary channel. RabbitMQ closes a channel whose request it refuses, which would requeue
    the messages that the channel is holding.

    Attributes:
        differing: RabbitMQ's error for each queue that exists with other arguments than it was declared with.
        longest_hold_s: How long a worker may leave a message unacknowledged. Without it, the server's timeout applies.
        stated_timeout_s: The server's consumer timeout, if the transport options state it.
    """

    def __init__(self, transport: Transport, options: dict[str, Any]) -> None:
        self._transport = transport
        self._quorum_queues = frozenset(options.get("quorum_queues", ()))
        self._classic_queues = frozenset(options.get("classic_queues", ()))
        self._letters_queue = options.get("letters_queue")
        self.differing: dict[str, str] = {}
        self.longest_hold_s: float | None = None
        self.stated_timeout_s = consumer_timeout.stated_timeout_s(options)
        #: Whether each queue of unknown type accepts a consumer timeout, until it is declared again.
        self._accepts_timeout: dict[str, bool] = {}
        self._outages: dict[str, _QueueOutage] = {}
        self._load_probes: dict[str, NonBlockingPassiveDeclare] = {}
        self._probes: dict[str, NonBlockingPassiveDeclare] = {}
        self._substitutes: dict[str, str] = {}

    # Declarations.

    def declare_exchange(self, name: str, options: dict[str, object]) -> None:
        """Declare an exchange, or accept an existing one of another type."""
        # A stock app may have made it a topic exchange for its delayed tasks. It still routes by the queue's name.
        with self._temporary_channel() as channel, suppress(PreconditionFailed):
            channel.exchange_declare(name, **options)

    def declare_queue(self, name: str, options: QueueOptions) -> queue_declare_ok_t:
        """Declare a queue, or accept an existing one with other arguments. Return RabbitMQ's reply.

        For a worker, a queue on a node that is down is not an error. It is declared once it becomes available.
        """
        if options.exclusive and name.endswith(_MAILBOX_SUFFIX):
            return self._declare_exclusive_queue_or_rename(name, options)
        if not (self._transport.is_worker and name) or options.exclusive:
            return self._declare_queue(name, options)
        if self._wait_until_queue_answers_probe(name):
            try:
                reply = self._declare_queue(name, options)
            except NotFound as error:
                self._record_queue_outage(name, error)
            else:
                self.mark_queue_available(name)
                return reply
        return queue_declare_ok_t(name, 0, 0)

    def bind(self, queue: str, binding: QueueBinding) -> None:
        """Bind a queue to an exchange."""
        with self._temporary_channel() as channel:
            channel.queue_bind(
                self.queue_name_at_server(queue),
                binding.exchange,
                binding.routing_key,
                arguments=binding.arguments,
            )

    def queue_name_at_server(self, queue: str) -> str:
        """Return the name of a queue at the server, which differs if a locked queue had to be replaced."""
        return self._substitutes.get(queue, queue)

    def declared_queue_options(self, queue: str) -> QueueOptions | None:
        """Return the options with which any open channel has declared a queue."""
        return next(
            (record.queues[queue] for record in self._channel_declarations() if queue in record.queues), None
        )

    def allows_read_ahead(self, queue: str) -> bool:
        """Return whether a queue takes messages back without counting them, and lets its consumers be replaced."""
        options, connection = self.declared_queue_options(queue), self._transport.link
        if options is None or queue in self.differing or options.arguments.get("x-single-active-consumer"):
            return False
        arguments = self._acceptable_queue_arguments(queue, options, connection)[0]
        return arguments.get("x-queue-type") == "quorum" and _server_version(connection) >= _FREE_NACKS_SINCE

    @property
    def has_timeout_per_consumer(self) -> bool:
        """Whether the server lets each consumer set its own timeout."""
        return _server_version(self._transport.link) >= consumer_timeout.PER_CONSUMER_SINCE

    def consumer_timeout_arguments(self, queue: str) -> dict[str, int]:
        """Return the consumer arguments that keep RabbitMQ from redelivering a task that the worker is holding."""
        if (
            self.longest_hold_s is None
            or not self.has_timeout_per_consumer
            or not self._is_quorum_queue(queue)
        ):
            return {}
        options = self.declared_queue_options(queue)
        timeout_ms = consumer_timeout.timeout_ms(
            self.longest_hold_s, self.stated_timeout_s, options.arguments if options else {}
        )
        return {consumer_timeout.ARGUMENT: timeout_ms}

    def _is_quorum_queue(self, queue: str) -> bool:
        """Return a queue's real type. A classic queue has no timeout, and refuses a consumer that sets one."""
        options = self.declared_queue_options(queue)
        if options is not None and options.is_temporary:
            return False
        if options is not None and queue not in self.differing:
            arguments = self._acceptable_queue_arguments(queue, options, self._transport.link)[0]
            if "x-queue-type" in arguments:
                return bool(arguments["x-queue-type"] == "quorum")
        if queue not in self._accepts_timeout:
            with self._temporary_channel() as channel:
                self._accepts_timeout[queue] = consumer_timeout.queue_accepts_timeout(channel, queue)
        return self._accepts_timeout[queue]

    def _declare_queue(self, name: str, options: QueueOptions) -> queue_declare_ok_t:
        with self._temporary_channel() as channel:
            if name in self.differing:
                with suppress(NotFound):
                    return channel.queue_declare(name, passive=True)
                del self.differing[name]
            for arguments in self._acceptable_queue_arguments(name, options, channel.connection):
                try:
                    return channel.queue_declare(
                        self.queue_name_at_server(name), **options._replace(arguments=arguments)._asdict()
                    )
                except PreconditionFailed as error:
                    refusal = error
            try:
                reply = channel.queue_declare(name, passive=True)
            except NotFound:
                # The arguments are invalid, rather than different from those of an existing queue.
                raise refusal from None
        self.differing[name] = str(refusal.reply_text)
        emit("broker", "rabbitmq.queue_differs", queue=name, error=refusal.reply_text)
        return reply

    def _acceptable_queue_arguments(
        self, name: str, options: QueueOptions, connection: Connection
    ) -> list[dict[str, object]]:
        """Return the arguments for a new queue, followed by those of an older queue that is equally acceptable."""
        arguments = options.arguments
        if "x-queue-type" not in arguments and not options.is_temporary:
            if name in self._quorum_queues:
                arguments = {**arguments, "x-queue-type": "quorum"}
            elif (
                name in self._classic_queues or "x-max-priority" in arguments
            ) and _supports_default_queue_type(connection):
                return [{**arguments, "x-queue-type": "classic"}]
        is_limited = arguments.get("x-queue-type") == "quorum" and _server_version(connection) >= (
            _LIMITED_SINCE,
        )
        if name == self._letters_queue and is_limited:
            return [{"x-delivery-limit": -1, **arguments}, arguments]
        return [arguments]

    @contextmanager
    def _temporary_channel(self) -> Iterator[Channel]:
        with self._transport.block_loop_reads():
            connection = self._require_connection()
            channel = connection.channel()
            try:
                yield channel
            finally:
                if connection.connected:
                    channel.close()

    def _require_connection(self) -> Connection:
        if not self._transport.is_connected():
            raise RecoverableConnectionError("the connection to RabbitMQ is down")
        return self._transport.link

    def _channel_declarations(self) -> list[ChannelDeclarations]:
        return [channel.declarations for channel in self._transport.channels]

    # Recovery.

    def forget_connection_state(self) -> None:
        """Forget the state of a lost connection."""
        self._load_probes.clear()
        self._probes.clear()
        self._substitutes.clear()
        self._accepts_timeout.clear()

    def redeclare_exchanges(self) -> None:
        """Declare all exchanges again."""
        for record in self._channel_declarations():
            for name, options in list(record.exchanges.items()):
                self.declare_exchange(name, options)

    def redeclare_queue_and_bindings(self, queue: str) -> bool:
        """Declare a queue and its bindings again, without waiting for a queue that does not respond.

        Returns:
            Whether the queue can be consumed from. If not, the caller must call again later.
        """
        if queue in self._outages and time.monotonic() < self._outages[queue].retry_at:
            return False
        self._accepts_timeout.pop(queue, None)
        options = self.declared_queue_options(queue)
        if not ((options and options.exclusive) or self._has_queue_answered_probe(queue)):
            return False
        bindings = [
            binding for record in self._channel_declarations() for binding in record.bindings.get(queue, ())
        ]
        try:
            if options is not None and options.exclusive and bindings:
                self._declare_exclusive_queue_or_rename(queue, options)
            elif options is not None:
                self._declare_queue(queue, options)
            for binding in bindings:
                for record in self._channel_declarations():
                    if binding.exchange in record.exchanges:
                        self.declare_exchange(binding.exchange, record.exchanges[binding.exchange])
                self.bind(queue, binding)
        except ChannelError as error:
            self._record_queue_outage(queue, error)
            return False
        return True

    def _declare_exclusive_queue_or_rename(self, queue: str, options: QueueOptions) -> queue_declare_ok_t:
        """Declare an exclusive queue, under another name if a different connection owns it.

        RabbitMQ keeps the queue of a lost connection for as long as its node is down. Commands and events arrive
        through exchanges, so a queue with another name receives them too.
        """
        try:
            return self._declare_queue(queue, options)
        except ResourceLocked, NotFound:
            self._substitutes[queue] = f"{os.urandom(4).hex()}.{queue}"
            emit("broker", "rabbitmq.queue_locked", queue=queue)
            return self._declare_queue(queue, options)

    def has_consumers(self, queue: str) -> bool | None:
        """Return whether a queue exists and has consumers, or None if the caller must ask again later."""
        if not self._get_or_start_queue_probe(queue).is_done:
            return None
        self.mark_queue_available(queue)
        probe = self._probes.pop(queue)
        # Other errors, such as a missing permission, say nothing about the consumers.
        return not isinstance(probe.error, NotFound) if probe.error else probe.consumer_count > 0

    def may_have_idle_consumer(self, queue: str) -> bool:
        """Return whether a queue is known to have another consumer, and no message for it. The check does not block.

        A caller that keeps asking causes one request a second.
        """
        options, probe = self.declared_queue_options(queue), self._load_probes.get(queue)
        if options is None or options.auto_delete or options.arguments.get("x-single-active-consumer"):
            return False
        if probe is None or time.monotonic() - probe.started_at > (
            _LOAD_PROBE_EVERY_S if probe.is_done else _PROBE_LIFETIME_S
        ):
            probe = self._load_probes[queue] = NonBlockingPassiveDeclare(
                self._require_connection(), self.queue_name_at_server(queue), self._transport.wake
            )
        return probe.consumer_count > 1 and not probe.message_count

    def get_or_assign_queue_token(self, queue: str) -> str | None:
        """Return a token that changes if the queue is recreated, or None if RabbitMQ reports such deletions itself."""
        options = self.declared_queue_options(queue)
        if options is None or "x-queue-type" in self.differing.get(queue, ""):
            return None
        connection = self._require_connection()
        arguments = self._acceptable_queue_arguments(queue, options, connection)[0]
        if arguments.get("x-queue-type") != "quorum" or _server_version(connection) >= (_NOTIFIES_SINCE,):
            return None
        with self._temporary_channel() as channel:
            return get_or_assign_queue_token(channel, queue)

    def was_queue_recreated(self, queue: str, identity: str) -> bool:
        """Return whether a queue has been deleted since `get_or_assign_queue_token` returned `identity`."""
        with self._temporary_channel() as channel, suppress(ChannelError):
            return not queue_still_has_token(channel, queue, identity)
        return False

    def _get_or_start_queue_probe(self, queue: str) -> NonBlockingPassiveDeclare:
        probe = self._probes.get(queue)
        if probe and not probe.is_done and time.monotonic() - probe.started_at > _PROBE_LIFETIME_S:
            self._record_queue_outage(queue, _UNRESPONSIVE)
            del self._probes[queue]
        if queue not in self._probes:
            self._probes[queue] = NonBlockingPassiveDeclare(
                self._require_connection(), self.queue_name_at_server(queue), self._transport.wake
            )
        return self._probes[queue]

    def _has_queue_answered_probe(self, queue: str) -> bool:
        """Check in the background whether a queue responds. Return True once declaring it is known not to hang."""
        probe = self._get_or_start_queue_probe(queue)
        is_slow = time.monotonic() - probe.started_at > _PROBE_TIMEOUT_S
        if not probe.is_done:
            if is_slow and queue not in self._outages:
                self._record_queue_outage(queue, _UNRESPONSIVE)
            return False
        del self._probes[queue]
        if is_slow and isinstance(probe.error, NotFound) and "no queue" not in str(probe.error):
            self._record_queue_outage(queue, probe.error)
            return False
        return True

    def _wait_until_queue_answers_probe(self, queue: str) -> bool:
        with self._transport.block_loop_reads():
            while not self._has_queue_answered_probe(queue):
                if queue in self._outages:
                    return False
                with suppress(TimeoutError):
                    self._require_connection().drain_events(timeout=0.1)
        return True

    # Availability.

    def queue_outage_reason(self, queue: str) -> str:
        """Return the reason why a queue cannot be consumed from, or "" if none is known."""
        outage = self._outages.get(queue)
        return outage.reason if outage else ""

    def mark_consumer_refused(self, queue: str, error: Exception) -> None:
        """Record that RabbitMQ has refused a consumer."""
        self._record_queue_outage(queue, error, _LONGEST_CONSUME_RETRY_S)

    def mark_request_timed_out(self, queue: str) -> None:
        """Record that a request for a queue was not answered."""
        self._record_queue_outage(queue, _UNRESPONSIVE, _LONGEST_CONSUME_RETRY_S, _FIRST_TIMEOUT_RETRY_S)

    def mark_queue_available(self, queue: str) -> None:
        """Record that a queue can be consumed from."""
        if self._outages.pop(queue, None):
            emit("broker", "rabbitmq.queue_available", queue=queue)

    def _record_queue_outage(
        self,
        queue: str,
        error: object,
        longest_s: float = _LONGEST_RETRY_S,
        shortest_s: float = _FIRST_RETRY_S,
    ) -> None:
        earlier = self._outages.get(queue)
        if earlier is None:
            emit("broker", "rabbitmq.queue_unavailable", queue=queue, error=error)
        delay_s = doubled_delay_s(earlier.delay_s if earlier else 0.0, shortest_s, longest_s)
        self._outages[queue] = _QueueOutage(str(error), delay_s, time.monotonic() + delay_s)


def _server_version(connection: Connection) -> tuple[int, ...]:
    parts = str(connection.server_properties.get("version", "")).split(".")[:2]
    return tuple(int(part) for part in parts if part.isdigit())


def _supports_default_queue_type(connection: Connection) -> bool:
    """Return whether a virtual host can have a default queue type other than classic."""
    return _server_version(connection) >= (3, 11)
