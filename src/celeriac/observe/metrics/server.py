"""The HTTP server for metrics and health checks. One process per host runs it."""

import base64
import hmac
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version
from typing import Any
from urllib.parse import unquote

import msgspec
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from celeriac.errors import MetricsError
from celeriac.observe.heartbeat import summarize_health
from celeriac.observe.metrics.exposition import LiveMetricSources
from celeriac.observe.metrics.scaling import PoolSizeCalculator
from celeriac.plan.tables.observing import parse_users

#: The content type, status and body of a response.
HttpResponse = tuple[str, HTTPStatus, bytes]

#: The path prefix that is followed by a pool name.
_SCALE = "/scale/"
_JSON, _TEXT = "application/json", "text/plain; charset=utf-8"
_UNAUTHORIZED_RESPONSE: HttpResponse = (
    _TEXT,
    HTTPStatus.UNAUTHORIZED,
    b"the plan's [metrics].auth says who may read this\n",
)
#: Idle clients are disconnected after this long.
_TIMEOUT_S = 10.0


class MetricsAndHealthEndpoints:
    """The server's routes and their authentication.

    Health checks need no credentials, because load balancers and probes have none. Anonymous clients see only
    numbers and booleans.

    Args:
        registry: Provides the metrics.
        sources: Provides the data for health checks.
        auth: Comma-separated "user:password" pairs that may read the metrics and /scale/. If it is empty, anyone
            may.
        scaling: Computes the scale of pools. None if the server does not read a broker.
    """

    def __init__(
        self,
        registry: CollectorRegistry,
        sources: LiveMetricSources,
        auth: str = "",
        scaling: PoolSizeCalculator | None = None,
    ) -> None:
        self._registry = registry
        self._sources = sources
        self._scaling = scaling
        self._accepted_authorizations = [
            f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"
            for name, password in parse_users(auth)
        ]
        # Also accept the raw value as a bearer token, for an autoscaler that passes on the variable without parsing
        # it.
        self._accepted_authorizations += [
            f"Bearer {credential}" for credential in dict.fromkeys((auth, *auth.split(","))) if credential
        ]
        self._paths: dict[str, Callable[[str, bool], HttpResponse]] = {
            "/metrics": self.serve_metrics,
            "/health/live": self.serve_liveness,
            "/health/ready": self.serve_readiness,
            "/health/celery": self.serve_worker_health,
        }

    def respond(self, path: str, accept: str = "", authorization: str = "") -> HttpResponse:
        """Return the response to a GET request. `accept` and `authorization` are the request headers."""
        path = path.partition("?")[0]
        if path.startswith(_SCALE) and self._scaling is not None:
            return self.serve_desired_pool_size(
                self._scaling, unquote(path.removeprefix(_SCALE)), self._is_authorized(authorization)
            )
        page = self._paths.get(path)
        if page is None:
            known = "\n".join((*self._paths, *([f"{_SCALE}POOL"] if self._scaling else [])))
            return _TEXT, HTTPStatus.NOT_FOUND, f"known: \n{known}\n".encode()
        return page(accept, self._is_authorized(authorization))

    def _is_authorized(self, authorization: str) -> bool:
        # Compare in constant time, so that the timing reveals nothing about a password.
        given = authorization.encode("latin-1", "replace")
        return not self._accepted_authorizations or any(
            hmac.compare_digest(given, credential.encode()) for credential in self._accepted_authorizations
        )

    def serve_metrics(self, accept: str, is_authorized: bool) -> HttpResponse:
        """Return all metrics in the format that the client accepts."""
        if not is_authorized:
            return _UNAUTHORIZED_RESPONSE
        encode, content_type = choose_encoder(accept)
        return content_type, HTTPStatus.OK, encode(self._registry)

    def serve_desired_pool_size(
        self, scaling: PoolSizeCalculator, pool: str, is_authorized: bool
    ) -> HttpResponse:
        """Return the number of workers that a pool could use now.

        The status is 503 while the broker is unavailable, so that an autoscaler does not act on missing data.
        """
        if not is_authorized:
            return _UNAUTHORIZED_RESPONSE
        if pool not in scaling.pool_names:
            known = ", ".join(scaling.pool_names)
            return _TEXT, HTTPStatus.NOT_FOUND, f"the plan declares no such pool; known: {known}\n".encode()
        scale = scaling.desired_size(pool)
        if scale is None:
            return _json_response(
                HTTPStatus.SERVICE_UNAVAILABLE, {"pool": pool, "reason": "the broker does not answer"}
            )
        return _json_response(HTTPStatus.OK, scale)

    def serve_liveness(self, _accept: str, is_authorized: bool) -> HttpResponse:
        """Report that this process is alive."""
        return _json_response(
            HTTPStatus.OK, {"live": True} | ({"version": version("celeriac")} if is_authorized else {})
        )

    def serve_readiness(self, _accept: str, is_authorized: bool) -> HttpResponse:
        """Report whether this host can run tasks, which requires a responsive broker and a ready worker."""
        workers = self._sources.read_workers()
        reasons = [f"worker {worker.name} is {worker.trouble}" for worker in workers if worker.trouble]
        if not any(worker.is_up for worker in workers):
            reasons.append("no worker is consuming tasks on this host")
        has_broker = not self._sources.has_broker_source or self._sources.read_broker() is not None
        if not has_broker:
            reasons.append("the broker does not answer")
        is_ready = has_broker and any(worker.is_up for worker in workers)
        return _json_response(
            HTTPStatus.OK if is_ready else HTTPStatus.SERVICE_UNAVAILABLE,
            {"ready": is_ready} | ({"reasons": reasons} if is_authorized else {}),
        )

    def serve_worker_health(self, _accept: str, _is_authorized: bool) -> HttpResponse:
        """Return `{workers, active_tasks, healthy}` for this host."""
        health = summarize_health(self._sources.read_workers())
        return _json_response(HTTPStatus.OK if health.healthy else HTTPStatus.SERVICE_UNAVAILABLE, health)


def _json_response(status: HTTPStatus, content: Any) -> HttpResponse:
    return _JSON, status, msgspec.json.encode(content)


class MetricsServer:
    """An HTTP server that runs in background threads.

    `address` is "host:port", or "[host]:port" for IPv6. Port 0 selects a free port.

    Raises:
        MetricsError: If the server cannot listen on the address.
    """

    def __init__(self, address: str, pages: MetricsAndHealthEndpoints) -> None:
        host, port = parse_address(address)
        handler = type("Handler", (_HttpRequestHandler,), {"pages": pages})
        server = type(
            "Server",
            (ThreadingHTTPServer,),
            {"address_family": socket.AF_INET6 if ":" in host else socket.AF_INET, "daemon_threads": True},
        )
        try:
            self._server = server((host, port), handler)
        except (OSError, OverflowError) as error:
            raise MetricsError(
                "METRICS-001",
                f"the metrics server cannot listen at {address}: {error}",
                at="[metrics].address",
                fix="stop the process that is using this port, or choose another address",
            ) from error
        self._thread = threading.Thread(target=self._server.serve_forever, name="metrics", daemon=True)

    @property
    def port(self) -> int:
        """The port that the server is listening on."""
        return int(self._server.server_address[1])

    def start(self) -> None:
        """Start serving requests."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the server, and return once the port is free."""
        self._server.shutdown()
        self._server.server_close()


class _HttpRequestHandler(BaseHTTPRequestHandler):
    pages: MetricsAndHealthEndpoints
    timeout = _TIMEOUT_S
    server_version = "celeriac"
    sys_version = ""

    def handle(self) -> None:
        # A client that disconnects, such as a scraper that has timed out, is not a server error.
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        content_type, status, body = self.pages.respond(
            self.path, self.headers.get("Accept") or "", self.headers.get("Authorization") or ""
        )
        self.send_response(status)
        if status == HTTPStatus.UNAUTHORIZED:
            self.send_header("WWW-Authenticate", 'Basic realm="celeriac", charset="UTF-8"')
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815 - http.server requires this name

    def log_message(self, *_: Any) -> None:
        """Disable the access log, which would have a line for every scrape."""


def parse_address(address: str) -> tuple[str, int]:
    """Parse "host:port" or "[host]:port", and raise `MetricsError` for any other format."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise MetricsError(
            "METRICS-002",
            f'"{address}" is not a valid listen address',
            at="[metrics].address",
            fix='use a host and port, such as "127.0.0.1:9540"',
        )
    return host, int(port)
