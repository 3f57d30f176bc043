"""A local HTTP API of users and their orders, for the demo and the tests."""

import json
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

NAMES = ("Ada", "Barbara", "Edsger", "Frances", "Grace", "Hedy", "Jean", "Karen", "Margaret", "Radia")
USERS = range(1, 31)


def user_of(number: int) -> dict[str, Any]:
    return {"id": number, "name": f"{NAMES[number % len(NAMES)]} {number}"}


def orders_of(number: int) -> list[dict[str, Any]]:
    """Return a user's orders, which are the same on every call."""
    draw = random.Random(number)  # noqa: S311 (not for secrets)
    return [{"order": n, "amount": round(draw.uniform(5, 120), 2)} for n in range(draw.randint(1, 9))]


class Handler(BaseHTTPRequestHandler):
    """Serves GET /users/N and /users/N/orders. Unknown users and other paths get a 404."""

    server: UsersServer

    def do_GET(self) -> None:
        if self.server.together is not None:
            self.server.together.wait(timeout=30)
        match self.path.strip("/").split("/"):
            case ["users", number] if number.isdecimal() and int(number) in USERS:
                self._answer(200, user_of(int(number)))
            case ["users", number, "orders"] if number.isdecimal() and int(number) in USERS:
                self._answer(200, orders_of(int(number)))
            case _:
                self._answer(404, {"error": "no such user"})

    def _answer(self, status: int, content: Any) -> None:
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Keep the access log out of the demo's output."""


class UsersServer(ThreadingHTTPServer):
    """The API server. If `together` is set, requests wait at that barrier, which lets tests check concurrency."""

    request_queue_size = 128
    together: threading.Barrier | None = None

    @property
    def url(self) -> str:
        """The server's base URL."""
        return f"http://127.0.0.1:{self.server_port}"


@contextmanager
def running_users_api() -> Iterator[UsersServer]:
    """Run the API on a free port for the duration of the `with` block."""
    with UsersServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()
