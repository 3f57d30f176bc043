"""Runs the console's HTTP server."""

import errno
import socket
from collections.abc import Callable
from contextlib import contextmanager
from typing import Any
lazy from collections.abc import Iterator

import uvicorn
lazy from starlette.applications import Starlette

from celeriac.errors import ConsoleError
from celeriac.system.stopping import handle_stop_signals

#: How many consecutive ports to try if no port was configured.
_PORTS_TRIED = 10
#: How long requests in progress may take during shutdown.
_SHUTDOWN_TIMEOUT_S = 2


def open_listening_socket(host: str, port: int, *, is_asked_for: bool) -> socket.socket:
    """Return a listening socket. Unless `is_asked_for` is set, the next nine ports are tried as well.

    Raises:
        ConsoleError: If the port is in use, or the address does not belong to this host.
    """
    for candidate_port in range(port, port + (1 if is_asked_for else _PORTS_TRIED)):
        try:
            return _bind_socket(host, candidate_port)
        except (OSError, OverflowError) as error:
            if getattr(error, "errno", None) != errno.EADDRINUSE:
                raise ConsoleError(
                    "CONSOLE-021",
                    f"the console cannot listen at {host}:{candidate_port}: {error}.",
                    fix="change [console].address, or pass --address",
                ) from error
    raise ConsoleError(
        "CONSOLE-022",
        f"the console's port is already in use: {host}:{port}.",
        fix="stop the other process, or choose another port with --address",
    )


def _bind_socket(host: str, port: int) -> socket.socket:
    family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(address)
        listener.listen(128)
    except OSError:
        listener.close()
        raise
    return listener


def serve(app: Starlette, listener: socket.socket, on_ready: Callable[[], object]) -> None:
    """Serve until SIGTERM or Ctrl-C."""
    config = uvicorn.Config(
        app,
        http="h11",
        ws="none",
        loop="asyncio",
        log_level="warning",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )
    _UvicornServerWithReadyCallback(config, on_ready).run(sockets=[listener])


class _UvicornServerWithReadyCallback(uvicorn.Server):
    def __init__(self, config: uvicorn.Config, on_ready: Callable[[], object]) -> None:
        super().__init__(config)
        self._on_ready = on_ready

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        if self.started:
            self._on_ready()

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Exit with code 0 on SIGTERM and SIGINT, like the plan's other processes."""

        def request_exit(*_: Any) -> None:
            self.should_exit = True

        with handle_stop_signals(request_exit):
            yield
