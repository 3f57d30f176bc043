"""The kombu transports of the Redis broker."""

from collections.abc import Callable
from functools import partial
from ssl import CERT_REQUIRED
from typing import Any, override
from urllib.parse import urlsplit

import celeriac.transports.redis.errors  # noqa: F401 - reports a missing redis package before kombu fails without it

# isort: split
from kombu.connection import Connection
from kombu.exceptions import VersionMismatch
from kombu.transport import redis as stock
from kombu.transport.base import Transport as BaseTransport
lazy from redis.connection import ConnectionPool

from celeriac.connections.redis_cluster import ClusterTopology
from celeriac.errors import BrokerError, BrokerUnavailable
from celeriac.internals.redis_connection import Address
from celeriac.plan.brokers import REDIS, REDIS_CLUSTER
from celeriac.transports.lease_timing import DEFAULT_LEASE_S
from celeriac.transports.redis.channel import Channel, ClusterChannel, LeasingChannel, SentinelChannel
from celeriac.transports.redis.lease import Lease
from celeriac.transports.redis.notifier import KeyTrackingClient
from celeriac.transports.transport import LeasingTransport, Sources


class Transport(LeasingTransport, stock.Transport):
    """The transport for `redis://`, `rediss://` and `redis+socket://`.

    It accepts the options of kombu's Redis transport and of `LeasingTransport`. In addition, `wait_replicas` is the
    number of replicas that must confirm each send.
    """

    capabilities = REDIS
    Channel = Channel
    connection_errors = (*stock.Transport.connection_errors, BrokerUnavailable)

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.at = f"{client.hostname or 'localhost'}:{client.port or self.default_port}/{client.virtual_host}"
        self.lease_s = float(self._options.get("lease", DEFAULT_LEASE_S))
        self.wait_replicas = _validate_wait_replicas_option(self._options.get("wait_replicas", 0))

    @override
    def create_channel(self, connection: BaseTransport) -> LeasingChannel:
        try:
            return super().create_channel(connection)
        except VersionMismatch as error:
            raise BrokerError(
                "BROKER-035",
                f"kombu cannot use the installed package redis: {error}.",
                at=self.at,
                fix="pip install 'redis>=8,<9'",
                is_permanent=True,
            ) from error

    def _new_lease(self, channel: LeasingChannel) -> Lease:
        return Lease(
            channel.create_dedicated_client,
            channel.keys,
            name=self._options.get("consumer_name"),
            lease_s=self.lease_s,
            on_tick=self._run_channel_maintenance,
            running=self._list_running_message_ids,
        )

    @property
    def reaches_server(self) -> bool:
        """Whether the server is reachable. During an outage the transport reconnects without raising errors."""
        return self.lease is None or bool(self.lease.reaches_server)

    def is_queue_consumed(self, queue: str) -> bool:
        """Return whether a channel of this connection consumes the queue."""
        return any(queue in channel.consumed_queue_names for channel in self.channels)

    def _list_running_message_ids(self) -> list[tuple[str, int]]:
        """Return the queue and number of up to a thousand running messages."""
        started = [
            (held.queue, held.number) for channel in list(self.channels) for held in tuple(channel.started)
        ]
        return sorted(started)[:1000]

    def _sources(self) -> Sources:
        servers = () if self.lease is None else self.lease.server.used_server_clients
        for server in servers:
            server.notifier.close_retired_connections()
        sources = super()._sources()
        for server in servers:
            if (notifier := server.notifier.socket) is not None:
                sources[notifier] = partial(self._request_fetch_after_key_change, server)
        for channel in self.channels:
            if (broadcasts := channel.broadcasts.socket) is not None:
                sources[broadcasts] = self._note_broadcast
        return sources

    def _note_broadcast(self) -> None:
        for channel in self.channels:
            channel.broadcasts.read_at = 0.0

    def _request_fetch_after_key_change(self, server: KeyTrackingClient) -> None:
        if not server.notifier.discard_notifications():
            # The server has closed the connection. The next fetch opens both connections again.
            server.notifier.retire_connection()
            server.disconnect()
        self._request_fetch_on_all_channels()


def _validate_wait_replicas_option(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise BrokerError(
            "BROKER-038",
            f"`wait_replicas` in broker_transport_options is {value!r}, but must be a non-negative integer.",
            fix="write wait_replicas = 1, or leave it out",
        )
    return value


class SentinelTransport(Transport):
    """The transport for `sentinel://host:port;sentinel://host:port`, which needs the option `master_name`."""

    default_port = 26379
    Channel = SentinelChannel

    def create_channel(self, connection: BaseTransport) -> LeasingChannel:
        if not self._options.get("master_name"):
            raise BrokerError(
                "BROKER-648",
                "a sentinel:// broker needs the name of its master.",
                at="[celery] broker_transport_options",
                fix='set master_name, for example { master_name = "mymaster" }',
            )
        return super().create_channel(connection)


class ClusterTransport(Transport):
    """The transport for `redis+cluster://host:port;host:port/prefix`.

    The option `address_remap` maps the "host:port" that a server announces to the one at which it is reachable.
    """

    capabilities = REDIS_CLUSTER
    Channel = ClusterChannel

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        if client.virtual_host not in (None, "", "/"):
            # A cluster has one database, so the path is a key prefix instead.
            self._options.setdefault("global_keyprefix", f"{client.virtual_host}:")
        self._cluster: ClusterTopology | None = None

    def get_or_create_cluster_topology(self, connect: Callable[[Address], ConnectionPool]) -> ClusterTopology:
        """Return the topology that all channels share. `connect` creates the pool for one server."""
        if self._cluster is None:
            client: Connection = self.client
            port = self.default_port
            address = f"//{client.hostname or 'localhost'}:{client.port or port}"
            hosts = map(urlsplit, (address, *(client.alt or ())))
            self._cluster = ClusterTopology(
                [(host.hostname or "localhost", host.port or port) for host in hosts],
                connect,
                self._options.get("address_remap"),
            )
        return self._cluster


class TlsClusterTransport(ClusterTransport):
    """The transport for `rediss+cluster://`."""

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        client.ssl = client.ssl or {"ssl_cert_reqs": CERT_REQUIRED}
