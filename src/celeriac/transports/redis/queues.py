"""The publishing side of a Redis channel: declaring queues and storing messages in kombu's layout."""

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, override

from redis import Connection as PlainConnection
from redis import ConnectionPool, Redis, SSLConnection
from redis.exceptions import RedisError

from celeriac.connections.redis_cluster import ClusterTopology
from celeriac.connections.redis_connection import configure_pool
from celeriac.errors import BrokerOutOfMemory, BrokerUnavailable
from celeriac.internals import redis_transport as stock
from celeriac.internals.redis_connection import Address, MasterConnection, MasterTlsConnection
from celeriac.message.keys import IdempotencyKey
from celeriac.transports.payload import KombuPayload
from celeriac.transports.purging import ObservedPurgeMixin
from celeriac.transports.redis.client import Client
from celeriac.transports.redis.cluster import ClusterClient
from celeriac.transports.redis.envelope import clamped_message_priority
from celeriac.transports.redis.errors import no_retry_policy, to_broker_error
from celeriac.transports.redis.keys import PRIORITIES, ClusterKeyNames, KeyNames
from celeriac.transports.redis.reading import read_many
from celeriac.transports.redis.scripts import DECLARE, PURGE, RENEW_BINDING
from celeriac.transports.redis.sending import DeduplicatingPublisher, MessageInserter, QueueLengthLimit
from celeriac.transports.redis.waiting import MessageEditingMixin
from celeriac.transports.sending import (
    BatchSender,
    OutgoingMessage,
    PublishBatch,
    is_reply_exchange,
    unroutable_error,
)

#: The default connect and read timeout.
SOCKET_TIMEOUT_S = 5.0
#: The hash tag of the binding keys on a cluster.
_BINDINGS = "{_kombu}"
#: How long the binding of a command, reply or event queue outlives its consumer.
_BINDING_LIFETIME_S = 3600


class PublishingChannel(ObservedPurgeMixin, MessageEditingMixin, stock.Channel):
    """Declares queues as kombu does, and publishes with scripts over a dedicated connection."""

    supports_batch_publish = True
    priority_steps = PRIORITIES
    socket_timeout = SOCKET_TIMEOUT_S
    socket_connect_timeout = SOCKET_TIMEOUT_S
    socket_keepalive = True
    keyprefix_temporary_bindings = "celeriac:bindings:%s"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.keys = self._create_key_names()
        self._server = self.create_dedicated_client(Client)
        inserter = MessageInserter(
            self._server, self.keys, self.connection.wait_replicas, self.connection.keep_keys_s
        )
        self._sender: BatchSender = DeduplicatingPublisher(
            inserter,
            self.connection.clock,
            self._destination_queues,
            self._queue_length_limit,
            self._round_to_priority_step,
            self.message_ttl_s,
            self.connection.room_patience_s,
        )
        self._declared: set[str] = set()
        self._ttls_s: dict[str, float] = {}
        #: When each temporary binding was renewed, by queue, exchange and encoded binding.
        self._bindings_renewed_at: dict[tuple[str, str, str], float] = {}

    def connection_options(self) -> dict[str, Any]:
        # With RESP3, redis-py would read tracking notifications as replies. Its retries are disabled because they can
        # block for half a minute, and would repeat commands that are not idempotent.
        return {"protocol": 2, "retry": no_retry_policy(), "retry_on_timeout": False}

    def configure_pool(self, pool: ConnectionPool) -> ConnectionPool:
        return configure_pool(pool)

    def _create_key_names(self) -> KeyNames:
        return KeyNames(self.global_keyprefix, self.sep)

    @property
    def dedicated_client(self) -> Client:
        """The channel's own client, which runs commands and scripts."""
        return self._server

    def create_dedicated_client(self, make: type[Client]) -> Any:
        """Create a client of the class `make` with its own connections."""
        return make(self.make_pool(), self.connection.at)

    @contextmanager
    @override
    def conn_or_acquire(self, client: Redis | None = None) -> Iterator[Redis]:
        """Yield kombu's client for bindings and broadcasts, and convert its exceptions into coded errors."""
        try:
            with super().conn_or_acquire(client) as acquired:
                yield acquired
        except (RedisError, OSError) as error:
            raise to_broker_error(error, self._server.at) from error

    # Declaring.

    def _new_queue(self, queue: str, auto_delete: bool = False, **kwargs: Any) -> None:
        super()._new_queue(queue, auto_delete=auto_delete, **kwargs)
        arguments = kwargs.get("arguments") or {}
        if isinstance(arguments.get("x-message-ttl"), int | float):
            self._ttls_s[queue] = arguments["x-message-ttl"] / 1000
        if isinstance(arguments.get("x-max-length"), int):
            self.connection.queue_bounds.setdefault(
                queue, {"max_length": arguments["x-max-length"], "when_full": "reject"}
            )
        if not auto_delete and queue not in self.queue_expiries_ms and queue not in self._declared:
            self._server.run_script(DECLARE, [self.keys.queues], (queue,))
            self._declared.add(queue)

    def bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        binding = self._encode_binding(routing_key, pattern, queue)
        try:
            super().bind(exchange, routing_key, pattern, queue)
        except BrokerOutOfMemory:
            # Workers bind their queues on start-up, and must be able to drain a server that is out of memory.
            tables = self._binding_set_keys(exchange)[: 1 if queue in self.queue_expiries_ms else 2]
            self._server.run_script(DECLARE, tables, (binding,))
        if queue in self.auto_delete_queues and (self.is_fanout(queue) or is_reply_exchange(exchange)):
            self._renew_binding(queue, exchange, binding)

    def renew_temporary_bindings(self, consumed_queues: Collection[str]) -> None:
        """Renew the bindings that are due. kombu expires only whole exchanges, which one live worker prevents."""
        due_before = time.monotonic() - _BINDING_LIFETIME_S / 3
        for (queue, exchange, binding), renewed_at in list(self._bindings_renewed_at.items()):
            if renewed_at <= due_before and queue in consumed_queues:
                self._renew_binding(queue, exchange, binding)

    def has_stock_bindings(self, exchange: str) -> bool:
        """Return whether an exchange of temporary queues has bindings that no Celeriac process has made."""
        commands = [
            ("SCARD", self._binding_set_keys(exchange)[0]),
            ("ZCARD", self._binding_deadlines_key(exchange)),
        ]
        bindings, own_bindings = read_many(self._server, self.keys, commands)
        return bool(bindings > own_bindings)

    def _renew_binding(self, queue: str, exchange: str, binding: str) -> None:
        keys = [self._binding_deadlines_key(exchange), *self._binding_set_keys(exchange)]
        self._server.run_script(RENEW_BINDING, keys, (binding, _BINDING_LIFETIME_S))
        self._bindings_renewed_at[queue, exchange, binding] = time.monotonic()

    def _binding_deadlines_key(self, exchange: str) -> str:
        return f"{self.global_keyprefix}{self.keyprefix_temporary_bindings % (exchange,)}"

    @override
    def _delete(
        self, queue: str, exchange: str, routing_key: str, pattern: str, *args: object, **kwargs: object
    ) -> None:
        # kombu uses a transaction, which a server that is out of memory rejects.
        self.auto_delete_queues.discard(queue)
        binding = self._encode_binding(routing_key, pattern, queue)
        self._bindings_renewed_at.pop((queue, exchange, binding), None)
        removals = [("SREM", table, binding) for table in self._binding_set_keys(exchange)]
        self._server.run_pipeline([*removals, ("ZREM", self._binding_deadlines_key(exchange), binding)])

    def _binding_set_keys(self, exchange: str) -> list[str]:
        """Return the keys of an exchange's two binding sets: all bindings, and the permanent ones."""
        tables = self.keyprefix_queue, self.keyprefix_binding_permanent
        return [f"{self.global_keyprefix}{table % (exchange,)}" for table in tables]

    def _encode_binding(self, routing_key: str, pattern: str, queue: str) -> str:
        return str(self.sep.join((routing_key or "", pattern or "", queue or "")))

    @override
    def _has_queue(self, queue: str, **kwargs: object) -> bool:
        keys = self.keys
        return any(
            self._server.run_pipeline(
                (
                    ("SISMEMBER", keys.queues, queue),
                    (
                        "EXISTS",
                        *keys.priority_list_keys(queue),
                        keys.delayed_set_key(queue),
                        keys.leases_key(queue),
                    ),
                )
            )
        )

    @override
    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any
    ) -> None:
        keys = self.keys
        if if_unused and self._server.run_command("EXISTS", keys.leases_key(queue)):
            return
        if if_empty and self.count_waiting(queue):
            return
        super().queue_delete(queue, **kwargs)
        readers = self._server.run_command("ZRANGE", keys.leases_key(queue), 0, -1)
        doomed_keys = [
            *keys.priority_list_keys(queue),
            keys.delayed_set_key(queue),
            keys.leases_key(queue),
            keys.lease_renewal_time_key(queue),
            keys.crash_counts_key(queue),
            keys.message_counter_key(queue),
        ]
        for consumer in readers:
            doomed_keys += [
                keys.held_messages_key(queue, consumer.decode()),
                keys.started_messages_key(queue, consumer.decode()),
            ]
        self._server.run_pipeline((("DEL", *doomed_keys), ("SREM", keys.queues, queue)))
        self._declared.discard(queue)

    def after_reply_message_received(self, queue: str) -> None:
        super().after_reply_message_received(queue)
        self._ttls_s.pop(queue, None)

    @override
    def _size(self, queue: str) -> int:
        # Like kombu's, this omits the tasks that are waiting for their countdown.
        return self.count_waiting(queue, due_by_ms=round(self.connection.clock.wall() * 1000))

    def count_waiting(self, queue: str, due_by_ms: int | str = "+inf") -> int:
        """Count a queue's ready messages, and the delayed ones that are due by some time."""
        sizes = self._server.run_pipeline(
            (
                *(("LLEN", key) for key in self.keys.priority_list_keys(queue)),
                ("ZCOUNT", self.keys.delayed_set_key(queue), "-inf", due_by_ms),
            )
        )
        return sum(sizes)

    @override
    def _purge(self, queue: str) -> int:
        return int(
            self._server.run_script(
                PURGE, [*self.keys.priority_list_keys(queue), self.keys.delayed_set_key(queue)], ()
            )
        )

    def message_ttl_s(self, queue: str) -> float | None:
        return self._ttls_s.get(queue)

    # Publishing.

    def find_used_keys(self, keys: Sequence[IdempotencyKey]) -> list[IdempotencyKey]:
        """See `DeduplicatingChannel`."""
        counts = self._server.run_pipeline([("EXISTS", self.keys.dedup_key(*key)) for key in keys])
        return [key for key, count in zip(keys, counts, strict=True) if count]

    def expire_keys(self, keys: Sequence[IdempotencyKey], after_s: int) -> None:
        """See `DeduplicatingChannel`."""
        self._server.run_pipeline([("EXPIRE", self.keys.dedup_key(*key), after_s) for key in keys])

    @override
    def basic_publish(self, message: KombuPayload, exchange: str, routing_key: str, **kwargs: Any) -> None:
        if self.connection is None:
            # kombu's retry of a declaration closes the channel that its publish call still holds.
            raise BrokerUnavailable("BROKER-036", "the channel is closed.", fix="open a new channel")
        if exchange and self.typeof(exchange).type == "fanout":
            super().basic_publish(message, exchange, routing_key, **kwargs)
        else:
            self._sender.send((self.build_outgoing_message(message, exchange, routing_key),))

    def build_outgoing_message(
        self, message: KombuPayload, exchange: str, routing_key: str
    ) -> OutgoingMessage:
        return OutgoingMessage(message, exchange or "", routing_key or "", None)

    def ready_list_of(self, queue: str, priority: int) -> str:
        """Return the key of the list in which a queue's ready messages of this priority are stored."""
        step = self._round_to_priority_step(clamped_message_priority({"properties": {"priority": priority}}))
        return self.keys.ready_list_key(queue, step)

    @override
    def create_publish_batch(self, max_size: int) -> PublishBatch:
        return PublishBatch(self, self._sender, max_size)

    def _destination_queues(self, outgoing: OutgoingMessage) -> Sequence[str]:
        exchange, routing_key = outgoing.exchange, outgoing.routing_key
        if not exchange:
            return (routing_key,)
        kind = self.typeof(exchange).type
        if kind == "fanout":
            super().basic_publish(outgoing.message, exchange, routing_key)
            return ()
        queues = self.lookup_routed_queues(exchange, routing_key)
        if not queues and kind == "direct":
            queues = self._restore_bindings(exchange, routing_key)
        if not queues and kind == "direct" and not is_reply_exchange(exchange):
            raise unroutable_error(
                exchange, routing_key, [(key, queue) for key, _, queue in self.get_table(exchange)]
            )
        return list(dict.fromkeys(queues))

    def _restore_bindings(self, exchange: str, routing_key: str) -> list[str]:
        """Restore this process's bindings for a routing key after the server has lost them, and return their queues."""
        found = [
            binding.queue
            for binding in self.state.bindings
            if (binding.exchange, binding.routing_key) == (exchange, routing_key)
        ]
        for queue in found:
            self.bind(exchange, *self.typeof(exchange).prepare_bind(queue, exchange, routing_key, None))
        return found

    def _queue_length_limit(self, queue: str) -> QueueLengthLimit | None:
        bounds = self.connection.queue_bounds.get(queue)
        if not bounds or not bounds.get("max_length"):
            return None
        return QueueLengthLimit(bounds["max_length"], bounds.get("when_full", "block"))

    def _round_to_priority_step(self, priority: int) -> int:
        return int(self.priority(priority))


class ClusterPublishingChannel(PublishingChannel):
    """Declares queues and publishes messages on a Redis Cluster.

    kombu's own client connects to the master of the hash slot that stores the bindings.
    """

    connection_class = MasterConnection
    connection_class_ssl = MasterTlsConnection
    keyprefix_queue = f"{_BINDINGS}.binding.%s"
    keyprefix_binding_permanent = f"{_BINDINGS}.binding_permanent.%s"
    keyprefix_binding_deadlines = f"{_BINDINGS}.binding_deadlines"
    keyprefix_temporary_bindings = f"celeriac:{_BINDINGS}:bindings:%s"

    @property
    def cluster(self) -> ClusterTopology:
        """The cluster's topology."""
        options = {**self.default_connection_options(), **super().connection_options()}
        is_tls = issubclass(options.pop("connection_class"), SSLConnection)
        for name in ("host", "port"):
            options.pop(name)

        def create_server_pool(address: Address) -> ConnectionPool:
            kind = SSLConnection if is_tls else PlainConnection
            return ConnectionPool(kind, host=address[0], port=address[1], **options)

        found: ClusterTopology = self.connection.get_or_create_cluster_topology(create_server_pool)
        return found

    def connection_options(self) -> dict[str, Any]:
        cluster = self.cluster
        slot = cluster.hash_slot_of_key(_BINDINGS)
        return {
            **super().connection_options(),
            "address": partial(cluster.master_of_slot, slot),
            "moved": cluster.invalidate,
        }

    def parse_database_number(self, virtual_host: int | str | None) -> int:
        return 0

    def _create_key_names(self) -> KeyNames:
        return ClusterKeyNames(self.global_keyprefix, self.sep)

    def create_dedicated_client(self, make: type[Client]) -> Any:
        return ClusterClient(self.cluster, self.connection.at, make)
