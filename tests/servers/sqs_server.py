"""A stand-in for Amazon SQS: moto's server on a free loopback port.

It implements visibility timeouts, delays, long polls and receive counts. It does not reproduce SQS's speed, its
permissions, or short polls that miss messages.
"""

import http.client
import json
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from servers.redis_server import free_port
from support import janitor

STARTS_WITHIN_S = 60.0
REGION = "eu-west-1"
_MOTO = Path(__file__).with_name("serialized_moto.py")


@dataclass(frozen=True)
class SqsServer:
    """A running server, which accepts any credentials."""

    port: int

    @property
    def url(self) -> str:
        return self.url_at(self.port)

    def url_at(self, port: int) -> str:
        """Return the broker URL for reaching the server through a proxy on another port."""
        return f"sqs://key:secret@127.0.0.1:{port}"

    def client(self) -> Any:
        """Return a boto3 client for inspecting the queues directly."""
        import boto3

        return boto3.client(
            "sqs",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            region_name=REGION,
            aws_access_key_id="key",
            aws_secret_access_key="secret",
        )


class SqsGateway:
    """Stands between clients and the server, to record requests and to add the failures that moto lacks.

    Attributes:
        requests: The action, the parameters and the session token of each SQS request.
        errors: The error code with which to refuse an action. STS's only action is "AssumeRole".
        is_open: While this is cleared, requests get no response.
    """

    def __init__(self, server: SqsServer) -> None:
        self.requests: list[tuple[str, dict[str, Any], str | None]] = []
        self.errors: dict[str, str] = {}
        self.is_open = threading.Event()
        self.is_open.set()
        self._upstream_port = server.port
        respond = self._respond

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                with suppress(OSError):
                    status, content = respond(
                        self.headers, self.rfile.read(int(self.headers["Content-Length"]))
                    )
                    self.send_response(status)
                    self.send_header("Content-Length", str(len(content)))
                    self.end_headers()
                    self.wfile.write(content)

            def log_message(self, *_: Any) -> None:
                return

        self._listener = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port: int = self._listener.server_address[1]
        threading.Thread(target=self._listener.serve_forever, args=(0.05,), daemon=True).start()

    def parameters(self, action: str) -> list[dict[str, Any]]:
        """Return the parameters of each request for an action."""
        return [parameters for name, parameters, _ in list(self.requests) if name == action]

    def close(self) -> None:
        self.is_open.set()
        self._listener.shutdown()
        self._listener.server_close()

    def _respond(self, headers: Any, body: bytes) -> tuple[int, bytes]:
        action = headers.get("X-Amz-Target", "").removeprefix("AmazonSQS.")
        if action:
            self.requests.append((action, json.loads(body), headers.get("X-Amz-Security-Token")))
        self.is_open.wait()
        if code := self.errors.get(action or "AssumeRole"):
            xml = f"<ErrorResponse><Error><Code>{code}</Code></Error></ErrorResponse>"
            return 400, (json.dumps({"__type": code, "message": "refused"}) if action else xml).encode()
        with closing(http.client.HTTPConnection("127.0.0.1", self._upstream_port, timeout=60)) as upstream:
            upstream.request("POST", "/", body, dict(headers))
            response = upstream.getresponse()
            return response.status, response.read()


@contextmanager
def running_sqs(folder: Path) -> Iterator[SqsServer]:
    """Run the server until the block ends, with its log in `folder`.

    Raises:
        TimeoutError: If it does not respond. The message includes its log.
    """
    port = free_port()
    log = folder / "sqs.log"
    with log.open("wb") as out:
        process = subprocess.Popen(
            [sys.executable, str(_MOTO), "-H", "127.0.0.1", "-p", str(port)],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    janitor.register_process(process.pid)
    try:
        _wait_until_it_answers(port, process, log)
        yield SqsServer(port)
    finally:
        process.kill()
        process.wait()


def _wait_until_it_answers(port: int, process: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + STARTS_WITHIN_S
    while True:
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/moto-api/", timeout=5).close()
        except urllib.error.URLError, OSError:
            if process.poll() is not None or time.monotonic() > deadline:
                raise TimeoutError(f"moto on port {port} does not answer: {log.read_text()}") from None
            time.sleep(0.05)
        else:
            return
