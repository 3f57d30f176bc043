"""The PostgreSQL and RabbitMQ servers, which start slowly and are therefore shared by a whole run."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Literal, NamedTuple

import psycopg

from benchmarks.harness.latency_proxy import adding_latency
from benchmarks.harness.processes import scratch_directory
from servers.postgres_server import DURABLE, PostgresServer, running_postgres
from servers.rabbitmq_server import RabbitMQNode, running_node

ServerKind = Literal["postgresql", "rabbitmq"]


class Broker(NamedTuple):
    """The URL of an empty database or virtual host, and the process ID of its server."""

    url: str
    pid: int


class SharedServers(ExitStack):
    """Starts each server on first use, and stops it when the block ends.

    Attributes:
        versions: The version of each server that has been used.
        rabbitmq_latency_s: The time that a proxy adds to each round trip to RabbitMQ.
    """

    def __init__(self, **postgres_settings: str) -> None:
        super().__init__()
        self._postgres_settings = DURABLE | postgres_settings
        self.versions: dict[str, str] = {}
        self.rabbitmq_latency_s = 0.0

    @contextmanager
    def open_broker(self, kind: ServerKind) -> Iterator[Broker]:
        """Yield an empty broker. Delete it afterwards, so that its background work affects no other system."""
        if kind == "postgresql":
            url = self._postgres.new_database()
            yield Broker(url, self._postgres.pid)
            with psycopg.connect(self._postgres.url, autocommit=True) as connection:
                connection.execute(f"DROP DATABASE {url.rpartition('/')[2]} WITH (FORCE)")
        else:
            url = self._rabbitmq.server.new_vhost()
            with adding_latency(url, self.rabbitmq_latency_s) as delayed_url:
                yield Broker(delayed_url, self._rabbitmq.process.pid)
            self._rabbitmq.server.ask("DELETE", f"vhosts/{url.rpartition('/')[2]}")

    @cached_property
    def _postgres(self) -> PostgresServer:
        # /tmp is often in memory, where fsync is free.
        server = self.enter_context(running_postgres(self._postgres_settings, Path("/var/tmp")))
        with psycopg.connect(server.url) as connection:
            major, minor = divmod(connection.info.server_version, 10_000)
        self.versions["postgresql"] = f"{major}.{minor}"
        return server

    @cached_property
    def _rabbitmq(self) -> RabbitMQNode:
        node = self.enter_context(running_node(self.enter_context(scratch_directory()), management=True))
        self.versions["rabbitmq"] = node.server.ask("GET", "overview")["rabbitmq_version"]
        return node
