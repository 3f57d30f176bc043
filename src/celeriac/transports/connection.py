"""Broker connections that fail over between addresses and keep Celeriac's transport."""

from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, override

from kombu.connection import ConnectionPool, PooledConnection
from kombu.utils.url import url_to_parts

from celeriac.internals.kombu import ConnectionWithOpenHook, connection_parameters
from celeriac.plan.brokers import REGISTRY
from celeriac.redaction import redacted_url
from celeriac.transports.location import to_kombu_url_and_transport

#: Schemes by the name under which kombu knows their transport. The first scheme of a transport takes precedence.
_SCHEMES = {
    **{scheme.transport: scheme for scheme in reversed(REGISTRY) if scheme.transport},
    **{scheme.alias.partition("+")[0]: scheme for scheme in REGISTRY if scheme.alias},
}
#: A failover strategy is an endless iterator that can repeat addresses, so the search for a new one is limited.
_MAX_FAILOVER_ATTEMPTS = 100


class FailoverConnection(ConnectionWithOpenHook):
    """A kombu connection that tries every address of a failover list."""

    @property
    def has_failover_urls(self) -> bool:
        """Whether the URL lists alternative addresses to try when one is unavailable."""
        scheme = _SCHEMES.get(self.transport_cls)
        return bool(self.alt) and not (scheme is not None and scheme.discovers_servers)

    def open_connection(self) -> Any:
        """Connect to the first failover address that responds.

        kombu changes address only between retries, so a caller that makes one attempt would never reach the second.
        """
        if not self.has_failover_urls:
            return super().open_connection()
        failed = {url for url in self.alt if self._is_current_url(url)}
        while True:
            try:
                return super().open_connection()
            except self.recoverable_connection_errors:
                untried = next(
                    (url for url in islice(self.cycle or (), _MAX_FAILOVER_ATTEMPTS) if url not in failed),
                    None,
                )
                if untried is None:
                    raise
            failed.add(untried)
            self.switch(untried)

    @override
    def channel(self) -> Any:
        """Open a channel. Connect first, because failing over replaces the transport that would own the channel."""
        if self.has_failover_urls:
            _ = self.connection
        return super().channel()

    @override
    def maybe_switch_next(self) -> None:
        """Change to the next address, unless the transport replaces lost connections itself.

        kombu calls this after a failed publish. It closes all channels, which their producers would keep using.
        """
        if self.cycle and not getattr(self.transport, "reconnects", False):
            super().maybe_switch_next()

    def is_only_failover_address_up(self) -> bool:
        """Return whether the current address is unavailable and another one responds."""
        candidate: Any = self.clone()
        try:
            candidate.ensure_connection(max_retries=0)
        except Exception:  # Each client library has its own exception classes.
            return False
        else:
            return (candidate.hostname, candidate.port) != (self.hostname, self.port)
        finally:
            candidate.collect()

    def _is_current_url(self, url: str) -> bool:
        parts, default_port = url_to_parts(url), self.transport.default_port
        return (parts.hostname, parts.port or default_port) == (self.hostname, self.port or default_port)

    @override
    def switch(self, conn_str: str) -> None:
        """Change to another address. kombu would also change to its own transport for the URL's scheme."""
        scheme = _SCHEMES.get(self.transport_cls)
        if scheme is not None and scheme.discovers_servers and conn_str in self.alt:
            # The transport queries every address. Only the first URL specifies the database and the credentials.
            conn_str = self.alt[0]
        location = None if scheme is None else to_kombu_url_and_transport(conn_str)
        super().switch(conn_str if location is None else location.url)
        if location is not None:
            self.transport_cls = location.transport

    @override
    def as_uri(self, include_password: bool = False, mask: str = "**", *args: Any, **kwargs: Any) -> str:
        """Return the URL with its public scheme, which appears in logs and by which Flower identifies the broker."""
        name, _, rest = super().as_uri(include_password, mask, *args, **kwargs).partition("://")
        if scheme := _SCHEMES.get(name.partition("+")[0]):
            name = scheme.name
        return f"{'rediss' if name == 'redis' and self.ssl else name}://{rest}"

    @override
    def info(self) -> dict[str, Any]:
        """Describe the connection for `celery inspect stats`, which removes only the `password` entry.

        If the transport parses the URL itself, kombu's `hostname` is the whole URL.
        """
        info: dict[str, Any] = super().info()
        if "://" in str(info["hostname"]):
            info["hostname"] = redacted_url(info["hostname"])
        info["alternates"] = [redacted_url(url) for url in info["alternates"] or ()]
        return info

    @override
    def __reduce__(self) -> Any:
        # kombu's own method would pickle the redacted values.
        return partial(type(self), **connection_parameters(self)), ()

    @override
    def Pool(self, limit: int | None = None, **kwargs: Any) -> ConnectionPool:
        """Return a pool of connections with the same settings and failover behaviour."""
        return _FailoverConnectionPool(self, limit, **kwargs)


class Connection(FailoverConnection):
    """The connection class of every app that uses one of Celeriac's network transports."""

    def __init__(self, hostname: str | list[str] = "localhost", *args: Any, **kwargs: Any) -> None:
        # The URL is translated here because CELERY_BROKER_URL would override a translated setting.
        location = to_kombu_url_and_transport(hostname) if isinstance(hostname, str) else None
        if location is not None and kwargs.get("transport") == location.transport:
            hostname = location.url
        super().__init__(hostname, *args, **kwargs)

    @override
    def ensure(
        self,
        obj: object,
        fun: Callable[..., object],
        errback: Callable[..., object] | None = None,
        max_retries: int | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Wrap a function with retries, replacing unlimited retries with a single attempt.

        Celery sends worker heartbeats from the event loop with unlimited retries, which would block the loop for a
        whole outage. Celeriac's transports reconnect on the next call.
        """
        if max_retries is None and self.transport_cls in _SCHEMES:
            max_retries = 0
        return super().ensure(obj, fun, errback, max_retries, *args, **kwargs)


class _PooledFailoverConnection(FailoverConnection, PooledConnection):
    """A connection that belongs to a pool."""

    @override
    def clone(self, **kwargs: Any) -> FailoverConnection:
        """Return a connection with the same settings, outside the pool. kombu's method raises TypeError."""
        return FailoverConnection(**connection_parameters(self) | kwargs)


class _FailoverConnectionPool(ConnectionPool):
    @override
    def new(self) -> _PooledFailoverConnection:
        return _PooledFailoverConnection(self, **connection_parameters(self.connection))
