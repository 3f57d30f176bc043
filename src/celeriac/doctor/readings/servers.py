"""Readings from servers and workers: clocks, connections, queue arguments and registered tasks."""

import re
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from celery import Celery
from kombu.exceptions import ChannelError
from sqlalchemy import text

from celeriac.app.setup.broker_selection import supports_remote_control
from celeriac.connections import REDIS_SCHEMES
from celeriac.connections.sql import close_engine, open_connection, open_engine
from celeriac.plan import Plan
from celeriac.plan.brokers import capabilities_of
from celeriac.plan.stores import main_stores_of
from celeriac.runtime import System
from celeriac.transports.driver import transport_extensions_or_default
lazy from celeriac.connections.redis import open_redis

#: How long to wait for replies. A worker that is running a task in its main loop misses this and is omitted.
_REPLY_TIMEOUT_S = 1.5
_RATE_LIMIT = re.compile(r"[\[ ]rate_limit=(\d+(?:\.\d+)?(?:/[smh])?)[\] ]")
_COUNT_CONNECTIONS = text("""
SELECT count(*), current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
    - coalesce(current_setting('reserved_connections', true)::int, 0)
FROM pg_stat_activity WHERE datname IS NOT NULL AND usesysid IS NOT NULL
""")


class StoreServer(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a store's Redis or PostgreSQL server.

    Attributes:
        ahead_s: How far its clock is ahead of this host's, plus or minus `unsure_s`.
        max_connections: Its limit of clients, or 0 if it does not report one.
    """

    url: str
    ahead_s: float
    unsure_s: float
    connections: int
    max_connections: int


def read_store_servers(plan: Plan) -> list[StoreServer]:
    """Read the servers used for coordination, records and results. Errors from the client libraries propagate."""
    servers = []
    for url in dict.fromkeys(store.url for store in main_stores_of(plan) if store.name != "broker"):
        scheme = url.partition(":")[0].partition("+")[0]
        if scheme in REDIS_SCHEMES:
            servers.append(_read_redis(url))
        elif scheme in ("postgresql", "postgres", "django"):
            servers.append(_read_postgres(url, plan))
    return servers


def _read_redis(url: str) -> StoreServer:
    with open_redis(url) as client:
        from redis import ResponseError  # noqa: PLC0415 - `open_redis` explains a missing package

        # This connects first, so that connecting is not timed.
        try:
            clients = client.info("clients")
        except ResponseError:  # Some hosted servers refuse INFO.
            clients = {}
        requested_at = time.time()
        seconds, microseconds = client.time()
        replied_at = time.time()
    return StoreServer(
        url=url,
        ahead_s=seconds + microseconds / 1e6 - (requested_at + replied_at) / 2,
        unsure_s=(replied_at - requested_at) / 2,
        connections=clients.get("connected_clients", 0),
        max_connections=clients.get("maxclients", 0),
    )


def _read_postgres(url: str, plan: Plan) -> StoreServer:
    engine = open_engine(url, plan.folder)
    try:
        with open_connection(engine) as connection:
            connections, max_connections = connection.execute(_COUNT_CONNECTIONS).one()
            requested_at = time.time()
            server_s = connection.execute(text("SELECT extract(epoch FROM clock_timestamp())")).scalar_one()
            replied_at = time.time()
    finally:
        close_engine(engine)
    return StoreServer(
        url=url,
        ahead_s=float(server_s) - (requested_at + replied_at) / 2,
        unsure_s=(replied_at - requested_at) / 2,
        connections=connections,
        max_connections=max_connections,
    )


def find_queues_with_mismatched_arguments(system: System) -> dict[str, str]:
    """Return RabbitMQ's description of the mismatch for each queue whose arguments differ from the plan.

    Errors from the broker client propagate.
    """
    if not capabilities_of(system.plan.broker).declares_bounds:
        return {}
    app = system.app
    with app.connection_for_read() as connection:
        for queue in app.amqp.queues.values():
            with connection.channel() as channel, suppress(ChannelError):
                # The passive declaration raises for a missing queue, so no queue is created.
                channel.queue_declare(queue.name, passive=True)
                queue(channel).queue_declare()
        return dict(transport_extensions_or_default(connection.transport).mismatched_queue_errors)


def registered_tasks_by_worker(app: Celery, workers: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return the `rate_limit`, or "", of all registered tasks, for each of the `workers` that replies.

    Nothing is sent if `workers` is empty or the broker does not support broadcasts. Errors from the broker
    client propagate.
    """
    if not workers or not supports_remote_control(app):
        return {}
    control: Any = app.control
    answers = control.broadcast(
        "registered", {"builtins": True}, destination=list(workers), reply=True, timeout=_REPLY_TIMEOUT_S
    )
    replies: dict[str, list[str]] = {
        worker: names for each in answers or () for worker, names in each.items()
    }
    # Entries can have a suffix, as in "name [rate_limit=10/m]".
    return {
        worker: {name.partition(" [")[0]: "".join(_RATE_LIMIT.findall(name)[:1]) for name in names}
        for worker, names in replies.items()
    }
