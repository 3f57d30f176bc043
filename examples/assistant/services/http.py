"""A small JSON HTTP server that routes requests by method and path."""

import itertools
import json
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit


@dataclass(frozen=True)
class Request:
    """A parsed HTTP request.

    Attributes:
        query: The last value of each query parameter.
        body: The decoded JSON body, or None if there is no body.
    """

    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: Any


class Refused(Exception):
    """Raised by a handler to respond with a status of 400 or higher."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status


# A request handler. It returns a status and a JSON-serializable body, or an iterator of events.
Answer = Callable[[Request], tuple[HTTPStatus, Any]]


def nowhere(request: Request) -> tuple[HTTPStatus, Any]:
    """Respond with 404 to a request that matches no route."""
    raise Refused(HTTPStatus.NOT_FOUND, f"there is no {request.path}")


@contextmanager
def serving(url: str, routes: Mapping[tuple[str, str], Answer]) -> Iterator[None]:
    """Serve `routes`, which maps (method, path) to a handler, at the host and port of `url`.

    Raises:
        OSError: If the address is in use.
    """

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def answer(self) -> None:
            asked = urlsplit(self.path)
            raw = self.rfile.read(int(self.headers.get("Content-Length") or 0))
            try:
                route = routes.get((self.command, asked.path), nowhere)
                query = {name: values[-1] for name, values in parse_qs(asked.query).items()}
                headers = {name.lower(): value for name, value in self.headers.items()}
                status, content = route(Request(asked.path, query, headers, json.loads(raw) if raw else None))
            except Refused as refused:
                status, content = refused.status, {"error": {"message": str(refused)}}
            except (ValueError, KeyError, TypeError) as wrong:
                status, content = HTTPStatus.BAD_REQUEST, {"error": {"message": f"not understood: {wrong!r}"}}
            self.send_response(status)
            if isinstance(content, Iterator):
                self.send_events(content)
                return
            body = json.dumps(content).encode()
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def send_events(self, events: Iterator[Any]) -> None:
            self.send_header("Content-Type", "text/event-stream")
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            for data in itertools.chain(map(json.dumps, events), ["[DONE]"]):
                event = f"data: {data}\n\n".encode()
                self.wfile.write(b"%x\r\n%b\r\n" % (len(event), event))
            self.wfile.write(b"0\r\n\r\n")

        do_GET = do_POST = answer  # noqa: N815 - the standard library's names

        def log_message(self, *_: object) -> None:
            """Disable the access log, because the tasks do their own logging."""

    class Server(ThreadingHTTPServer):
        daemon_threads = True
        request_queue_size = 128

    place = urlsplit(url)
    server = Server((place.hostname or "127.0.0.1", place.port or 80), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
