"""Redis clients for results and coordination, which connect with the same settings as the broker."""

import importlib.util
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, urlsplit

lazy from redis import Redis, SSLConnection

from celeriac.connections import REDIS_SCHEMES
from celeriac.connections.redis_options import DISCOVERY_OPTIONS, no_retry_policy
from celeriac.errors import CoordinationError
from celeriac.lazy_names import loaded_names
from celeriac.origin import install_command
from celeriac.plan.brokers import capabilities_of, cluster_node_urls, scheme_of, split_failover_urls
from celeriac.plan.effective import celery_settings_for_store_url
lazy from celeriac.connections.redis_pools import create_pool

__dir__ = loaded_names(globals())

CONNECT_TIMEOUT_S = 3.0
ANSWER_TIMEOUT_S = 3.0


def open_redis(url: str, tag: str = "celeriac", options: Mapping[str, object] | None = None) -> Redis:
    """Return a client that connects on first use, returns bytes and never retries a command.

    Args:
        url: A redis://, rediss://, unix://, sentinel:// or redis+cluster:// URL, or a failover list.
        tag: On a cluster, the hash tag that every key must contain. The client connects to its master.
        options: Connection options. By default they are `options_inherited_from_broker` of the plan that uses this URL.

    Raises:
        CoordinationError: If the URL is invalid or the redis package is not installed.
    """
    if importlib.util.find_spec("redis") is None:
        raise CoordinationError(
            "COORD-001",
            "a redis:// URL needs the package redis, which is not installed.",
            fix=install_command("redis"),
            is_permanent=True,
        )
    defaults = {
        "socket_connect_timeout": CONNECT_TIMEOUT_S,
        "socket_timeout": ANSWER_TIMEOUT_S,
        # A command whose reply was lost may have run. Only the caller knows whether it is safe to repeat.
        "retry": no_retry_policy(),
        # The broker needs RESP2, and a slot's clients share a connection.
        "protocol": 2,
    }
    try:
        if options is None:
            options = _connection_options_from_plan(url)
        return Redis.from_pool(create_pool(url, tag, {**defaults, **options}))
    except ValueError as error:
        raise CoordinationError(
            "COORD-002",
            f'"{url}" is not a valid Redis URL: {error}.',
            known=[f"{scheme}://" for scheme in REDIS_SCHEMES],
            fix="write it like redis://user:password@host:6379/0",
        ) from error


def options_inherited_from_broker(url: str, settings: Mapping[str, Any]) -> dict[str, object]:
    """Return the broker's connection options that also apply to a store, which is none if it is on another server.

    Args:
        url: The store's URL. If it contains credentials, the broker's are not inherited.
        settings: The Celery settings, including `broker_url`.
    """
    broker = settings.get("broker_url") or ""
    if not capabilities_of(broker).shares_server or _parse_server_addresses(url).isdisjoint(
        _parse_server_addresses(broker)
    ):
        return {}
    transport_options = settings.get("broker_transport_options") or {}
    options = {name: transport_options[name] for name in DISCOVERY_OPTIONS if name in transport_options}
    if isinstance(tls := settings.get("broker_use_ssl"), Mapping) and tls:
        options |= {**tls, "connection_class": SSLConnection}
    own = urlsplit(split_failover_urls(url)[0])
    if own.password is None and "credential_provider=" not in own.query:
        credentials = {
            "username": settings.get("broker_user"),
            "password": settings.get("broker_password"),
            "credential_provider": dict(parse_qsl(urlsplit(split_failover_urls(broker)[0]).query)).get(
                "credential_provider"
            ),
        }
        options |= {name: value for name, value in credentials.items() if value}
    return options


def _connection_options_from_plan(url: str) -> dict[str, object]:
    settings = celery_settings_for_store_url(url)
    # The result backend can be behind other Sentinels than the broker.
    results = settings.get("result_backend_transport_options") or {}
    discovery = {name: results[name] for name in DISCOVERY_OPTIONS if name in results}
    return {**discovery, **options_inherited_from_broker(url, settings)}


def _parse_server_addresses(url: str) -> set[tuple[str, int | None]]:
    """Return the hosts and ports in a URL, or its socket path."""
    default_port = 26379 if scheme_of(url) == "sentinel" else 6379
    parts = map(urlsplit, [f"//{server}" for server in cluster_node_urls(url)] or split_failover_urls(url))
    return {
        (part.hostname, part.port or default_port) if part.hostname else (part.path, None) for part in parts
    }
